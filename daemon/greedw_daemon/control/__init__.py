"""The control socket, through which local commands communicate with the daemon."""
