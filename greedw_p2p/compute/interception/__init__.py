"""The one interceptor of a process's file functions, imports and subprocess commands.

- ``functions``: the table of intercepted functions.
- ``libraries``: the native functions that need more than another path.
- ``policy``: the interface of policies, and their order.
- ``interceptor``: wraps each function once, and passes its calls through the policies.
- ``commands``, ``listings``: the paths in a subprocess's command, and directory listings.
- ``caches``: decides which directories are caches.
- ``audit_events``: the shared audit hook.
- ``watcher``, ``overlay_policy``, ``overlay``: the policies that depend on no other package.
"""
