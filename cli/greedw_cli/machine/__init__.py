"""Commands for this machine's daemon: settings, service installation and shutdown."""
