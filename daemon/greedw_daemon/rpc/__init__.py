"""Entry points for requests: control-socket calls, and connections on the listening port."""
