"""Short processes that measure a device with a job's interpreter, before ranks are placed."""
