"""SIMD building blocks for kernels, emitted as LLVM IR through numba intrinsics.

numba handles auto-vectorizable loops well, but an accumulator held in an array is loaded and stored
at every step. In the loops built with this module, the accumulators are LLVM SSA values and stay in
registers. The number that fit follows from numba's target CPU.

A multiplication and an addition are always one fused multiply-add (FMA), and no flag allows LLVM to
reorder operations. An element's bits therefore depend only on the order of its own sum, not on the
vector width.
"""

from collections.abc import Callable, Sequence
from inspect import Parameter, Signature
from typing import Any, Final, cast

import llvmlite.binding as llvmlite_binding
import numba
from llvmlite import ir as llvmlite_ir
from numba import extending as numba_extending
from numba.core.registry import cpu_target

# llvmlite and numba's internals have no usable type annotations.
Builder = Any
"""An ``llvmlite.ir.IRBuilder``."""
Value = Any
"""An LLVM IR value."""

_ir: Final = cast("Any", llvmlite_ir)
_binding: Final = cast("Any", llvmlite_binding)
_numba: Final = cast("Any", numba)
_extending: Final = cast("Any", numba_extending)
_target: Final = cast("Any", cpu_target)

_INTEGER: Final = _ir.IntType(64)
_INDEX: Final = _ir.IntType(32)
_FLOAT: Final = _ir.FloatType()
_POINTER: Final = _ir.PointerType()
_BYTE: Final = _ir.IntType(8)
_FLOAT_BYTES: Final = 4

_PROBE: Final = """
define void @probe(ptr %place) {
  %a = load <16 x float>, ptr %place
  %b = call <16 x float> @llvm.fma.v16f32(<16 x float> %a, <16 x float> %a, <16 x float> %a)
  store <16 x float> %b, ptr %place
  ret void
}
declare <16 x float> @llvm.fma.v16f32(<16 x float>, <16 x float>, <16 x float>)
"""


def _lanes_of(triple: str, cpu: str, features: str) -> int:
    """Return the number of floats in a vector register, or 0 if the CPU has no FMA.

    This inspects generated assembly rather than the feature list, because a CPU name such as
    "haswell" implies features without listing them.
    """
    machine = _binding.Target.from_triple(triple).create_target_machine(
        cpu=cpu, features=features, opt=1
    )
    assembly: str = machine.emit_assembly(_binding.parse_assembly(_PROBE))
    if "fmaf" in assembly:  # a libm call per element: hundreds of times slower
        return 0
    return 16 if "zmm" in assembly else 8


LANES: Final = _lanes_of(*_target.target_context.codegen().magic_tuple())
"""Floats per vector: 16 with AVX-512, otherwise 8; 0 if the CPU has no FMA.

The value is derived from the three strings that identify the CPU in the cache key, so machine code
for another lane count is never loaded. NUMBA_CPU_NAME and NUMBA_CPU_FEATURES override these
strings.
"""

_VECTOR: Final = _ir.VectorType(_FLOAT, max(LANES, 1))
_MASK: Final = _ir.VectorType(_ir.IntType(1), max(LANES, 1))

SHORT_LANES: Final = 8
"""Floats per vector in code that only shuffles data; the same code works on every CPU."""

_SHORT: Final = _ir.VectorType(_FLOAT, SHORT_LANES)
_SHORT_INDICES: Final = _ir.VectorType(_INDEX, SHORT_LANES)


def intrinsic(arguments: int, emit: Callable[[Builder, Sequence[Value]], Value]) -> Any:  # noqa: ANN401 - numba's intrinsics are untyped
    """Return a numba intrinsic that inlines the code from ``emit`` at each call site.

    All arguments, including addresses, are 64-bit integers. An address does not keep its array
    alive, so the arrays must be arguments of the function that is called from Python. The call
    evaluates to the integer that ``emit`` returns, or to 0 if it returns None.
    """
    signature = _numba.types.int64(*[_numba.types.int64] * arguments)

    def write(
        _context: object, builder: Builder, _signature: object, values: Sequence[Value]
    ) -> Value:
        result = emit(builder, values)
        return number(0) if result is None else result

    def typed(_context: object, *_argument_types: object) -> tuple[object, object]:
        return signature, write

    # numba reads the argument names from the signature, and treats *args as a single tuple.
    names = ["context", *(f"argument{number}" for number in range(arguments))]
    parameters = [Parameter(name, Parameter.POSITIONAL_OR_KEYWORD) for name in names]
    cast("Any", typed).__signature__ = Signature(parameters)
    return _extending.intrinsic(typed)


def number(value: int) -> Value:
    """Return a 64-bit integer constant."""
    return _INTEGER(value)


def pointer(builder: Builder, address: Value) -> Value:
    """Convert an integer address to a pointer."""
    return builder.inttoptr(address, _POINTER)


def shifted(builder: Builder, ptr: Value, nbytes: Value) -> Value:
    """Return the pointer advanced by ``nbytes`` bytes."""
    return builder.gep(ptr, [nbytes], source_etype=_BYTE)


def opaque(builder: Builder, ptr: Value) -> Value:
    """Return the same pointer, hidden from LLVM's induction variable analysis.

    Otherwise LLVM computes each of several addresses from the previous one, which creates a serial
    dependency chain.
    """
    return builder.asm(_ir.FunctionType(_POINTER, [_POINTER]), "", "=r,0", [ptr], False)  # noqa: FBT003


def vector_at(builder: Builder, ptr: Value, position: int) -> Value:
    """Return the pointer advanced by ``position`` vectors."""
    return shifted(builder, ptr, number(position * LANES * _FLOAT_BYTES))


def zeros() -> Value:
    """Return a vector of zeros."""
    return _ir.Constant(_VECTOR, [_FLOAT(0)] * LANES)


def first_lanes(builder: Builder, count: Value) -> Value:
    """Return the mask of the first ``count`` lanes."""
    # Use 32-bit lanes, like the floats; otherwise LLVM narrows the mask in every loop iteration.
    integers = _ir.VectorType(_INDEX, LANES)
    numbers = _ir.Constant(integers, [_INDEX(lane) for lane in range(LANES)])
    limit = _splat(builder, builder.trunc(count, _INDEX), integers)
    return builder.icmp_signed("<", numbers, limit)


def load(builder: Builder, ptr: Value, mask: Value | None) -> Value:
    """Load a vector; masked-out lanes are zero, and their memory is not accessed."""
    if mask is None:
        return builder.load(ptr, typ=_VECTOR, align=_FLOAT_BYTES)
    function = _declare_intrinsic(
        builder, "llvm.masked.load", _VECTOR, [_POINTER, _INDEX, _MASK, _VECTOR], ".p0"
    )
    return builder.call(function, [ptr, _INDEX(_FLOAT_BYTES), mask, zeros()])


def load_if(
    builder: Builder, condition: Value, pointers: Sequence[Value], mask: Value | None
) -> list[Value]:
    """Load vectors if ``condition`` is nonzero; otherwise return zeros without any access."""
    before, after = builder.block, builder.append_basic_block("loaded")
    loading = builder.append_basic_block("load")
    builder.cbranch(builder.icmp_signed("!=", condition, number(0)), loading, after)
    builder.position_at_end(loading)
    loaded = [load(builder, ptr, mask) for ptr in pointers]
    builder.branch(after)
    builder.position_at_end(after)
    values = [builder.phi(_VECTOR) for _ in pointers]
    for value, one in zip(values, loaded, strict=True):
        value.add_incoming(one, loading)
        value.add_incoming(zeros(), before)
    return values


def store(builder: Builder, values: Value, ptr: Value, mask: Value | None) -> None:
    """Store a vector; the memory of masked-out lanes is not accessed."""
    if mask is None:
        builder.store(values, ptr, align=_FLOAT_BYTES)
        return
    arguments = [_VECTOR, _POINTER, _INDEX, _MASK]
    function = _declare_intrinsic(builder, "llvm.masked.store", _ir.VoidType(), arguments, ".p0")
    builder.call(function, [values, ptr, _INDEX(_FLOAT_BYTES), mask])


def load_short(builder: Builder, ptr: Value) -> Value:
    """Load ``SHORT_LANES`` floats."""
    return builder.load(ptr, typ=_SHORT, align=_FLOAT_BYTES)


def shuffled(builder: Builder, first: Value, second: Value, lanes: Sequence[int]) -> Value:
    """Select ``lanes`` from the concatenation of two short vectors."""
    return builder.shuffle_vector(first, second, _SHORT_INDICES([_INDEX(lane) for lane in lanes]))


def nonzero_lanes(builder: Builder, values: Value, table: Value) -> tuple[Value, Value]:
    """Return the indices of a short vector's nonzero lanes, in order, and their count.

    ``table`` points to ``SHORT_LANES`` bytes for each mask, starting with the indices of its set
    bits.
    """
    is_nonzero = builder.fcmp_unordered("!=", values, _SHORT([_FLOAT(0)] * SHORT_LANES))
    mask = builder.zext(builder.bitcast(is_nonzero, _BYTE), _INTEGER)
    ptr = shifted(builder, table, builder.mul(mask, number(SHORT_LANES)))
    lanes = builder.load(ptr, typ=_ir.VectorType(_BYTE, SHORT_LANES), align=1)
    return builder.zext(lanes, _SHORT_INDICES), builder.ctpop(mask)


def permuted(builder: Builder, values: Value, lanes: Value) -> Value:
    """Permute a short vector by the indices in ``lanes``; one instruction with AVX2."""
    result = _ir.Constant(_SHORT, _ir.Undefined)
    for lane in map(_INDEX, range(SHORT_LANES)):
        value = builder.extract_element(values, builder.extract_element(lanes, lane))
        result = builder.insert_element(result, value, lane)
    return result


def scaled(builder: Builder, lanes: Value, step: Value, first: Value) -> Value:
    """Return first + lane * step for each lane index, as 32-bit integers."""
    step, first = (
        _splat(builder, builder.trunc(value, _INDEX), _SHORT_INDICES) for value in (step, first)
    )
    return builder.add(first, builder.mul(lanes, step))


def load_offset(builder: Builder, ptr: Value) -> Value:
    """Load a 32-bit integer and sign-extend it to 64 bits."""
    return builder.sext(builder.load(ptr, typ=_INDEX, align=4), _INTEGER)


def broadcast(builder: Builder, ptr: Value) -> Value:
    """Load one float into all lanes."""
    return _splat(builder, builder.load(ptr, typ=_FLOAT, align=_FLOAT_BYTES), _VECTOR)


def fma(builder: Builder, left: Value, right: Value, total: Value) -> Value:
    """Return left * right + total, rounded once."""
    function = _declare_intrinsic(builder, "llvm.fma", _VECTOR, [_VECTOR] * 3, "")
    return builder.call(function, [left, right, total])


def emit_loop(
    builder: Builder,
    times: Value,
    first: Sequence[Value],
    step: Callable[[Sequence[Value]], Sequence[Value]],
) -> Sequence[Value]:
    """Emit a loop with loop-carried values, and return their final values.

    ``times`` must be at least 1 at run time.
    """
    before, body = builder.block, builder.append_basic_block("repeat")
    builder.branch(body)
    builder.position_at_end(body)
    left = builder.phi(_INTEGER)
    left.add_incoming(times, before)
    values = [builder.phi(value.type) for value in first]
    results = step(values)
    still_left = builder.sub(left, number(1))
    left.add_incoming(still_left, builder.block)
    for value, begin, result in zip(values, first, results, strict=True):
        value.add_incoming(begin, before)
        value.add_incoming(result, builder.block)
    after = builder.append_basic_block("repeated")
    builder.cbranch(builder.icmp_signed(">", still_left, number(0)), body, after)
    builder.position_at_end(after)
    return results


def emit_switch(builder: Builder, key: Value, cases: Sequence[Callable[[], None]]) -> None:
    """Emit a switch that runs the case with index ``key``."""
    after = builder.append_basic_block("chosen")
    switch = builder.switch(key, after)
    for case_number, case in enumerate(cases):
        block = builder.append_basic_block("case")
        switch.add_case(number(case_number), block)
        builder.position_at_end(block)
        case()
        builder.branch(after)
    builder.position_at_end(after)


def _splat(builder: Builder, value: Value, vector: Any) -> Value:  # noqa: ANN401
    """Return a vector with ``value`` in all lanes."""
    undefined = _ir.Constant(vector, _ir.Undefined)
    first = builder.insert_element(undefined, value, _INDEX(0))
    zero_indices = _ir.Constant(_ir.VectorType(_INDEX, vector.count), [_INDEX(0)] * vector.count)
    return builder.shuffle_vector(first, undefined, zero_indices)


def _declare_intrinsic(
    builder: Builder, name: str, result: Value, arguments: Sequence[Value], suffix: str
) -> Value:
    """Return the vector variant of an LLVM intrinsic, declaring it on first use."""
    full_name = f"{name}.v{LANES}f32{suffix}"
    known = builder.module.globals.get(full_name)
    if known is not None:
        return known
    return _ir.Function(builder.module, _ir.FunctionType(result, arguments), full_name)
