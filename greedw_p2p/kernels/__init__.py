"""Inner loops compiled by numba, each specified by a numpy reference implementation.

Before you change a kernel:

- Compiled functions do no bounds checks. Their Python wrappers assert shapes, types and strides.
- The SIMD intrinsics take raw addresses, so the Python caller must keep the arrays alive.
- numba does not vectorize a loop over ``range(start, stop)``, because it handles negative indices.
  Slice first, and count from 0.
- Read the machine code of an inner loop with ``inspect_asm``. LLVM may recompute a mask in every
  iteration, or chain address computations.
- NaN must propagate. ``max(v, 0)`` and ``if z > best`` drop it, so write
  ``zero if v <= zero else v``.
- Results must not depend on the vector width, the tile size or the number of threads. Never use
  fast-math flags. ``NUMBA_CPU_NAME`` and ``NUMBA_CPU_FEATURES`` select another target CPU.
- Any change in this package invalidates all cached kernels, because they may inline each other.
"""
