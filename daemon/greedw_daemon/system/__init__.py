"""Interfaces to the operating system and to asyncio. Only this package makes Linux-only calls."""
