"""Worker support for users' programs: data prefetching and memory checks."""
