"""The daemon's interfaces to the operating system and to asyncio."""
