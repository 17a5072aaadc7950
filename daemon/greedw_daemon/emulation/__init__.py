"""Emulation of slow machines and slow links for the daemons of a lab."""
