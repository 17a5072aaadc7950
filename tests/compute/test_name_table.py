import numpy as np
from hypothesis import given, settings
from hypothesis import strategies as st

from greedw_p2p.kernels.name_table import NameTable

NAMES = st.one_of(st.text("ab", min_size=1, max_size=9), st.text(min_size=1, max_size=40))


@settings(deadline=None, max_examples=60)
@given(
    edges=st.lists(st.tuples(NAMES, NAMES), max_size=30),
    more=st.integers(0, 3000),
)
def test_names_are_numbered_in_order_of_first_appearance(
    edges: list[tuple[str, str]], more: int
) -> None:
    known: dict[bytes, int] = {}
    table = NameTable()
    for piece in (edges, [(f"n{number}", "a") for number in range(more)], edges):
        names = [name.encode(errors="replace") for edge in piece for name in edge]
        stops = np.cumsum([len(name) for name in names], dtype=np.int64)
        ends = stops - [len(name) for name in names]
        text = np.frombuffer(b"".join(names), np.uint8)
        ends, stops = ends.astype(np.int64).reshape(-1, 2), stops.reshape(-1, 2)
        table.intern(text, ends, stops)
        assert ends.ravel().tolist() == [known.setdefault(name, len(known)) for name in names]
    assert table.names() == list(known)
