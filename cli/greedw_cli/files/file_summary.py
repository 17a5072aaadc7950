"""Validate and summarize files other than programs, as text and as JSON fields."""

import hashlib
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from greedw_cli import formatting
from greedw_cli.files.file_kind import FileKind
from greedw_cli.files.token_files import read_token
from greedw_cli.jobs.job_options import build_request
from greedw_daemon.configuration.settings import all_settings, collect_raw_settings, read_settings
from greedw_daemon.configuration.sources import CONFIG_VARIABLE, gather
from greedw_daemon.jobs.job_request import JobRequest
from greedw_p2p.cluster.invitation import parse_token
from greedw_p2p.data.graphs.node_names import read_names
from greedw_p2p.data.images.mnist import load_digits
from greedw_p2p.data.input_files import open_regular
from greedw_p2p.data.language.embeddings import summarize_vectors
from greedw_p2p.data.language.texts import count_unlabeled_texts, load_texts
from greedw_p2p.data.paths import path_of, path_text
from greedw_p2p.data.stored_text import Notes
from greedw_p2p.description.kinds import training_kinds
from greedw_p2p.errors import DaemonError, DataSetError
from greedw_p2p.record import DIGEST_BYTES

_OPTION_NAMES: Final = {"learning_rate": "lr", "data_dir": "data"}
"""Command-line names of the options that the daemon names differently."""

_NAMES_SHOWN: Final = 3


@dataclass(frozen=True, slots=True)
class FileSummary:
    """A file's summary line, digest, JSON fields, and notes that appear in both text and JSON."""

    line: str
    digest: str
    fields: Mapping[str, Any]
    notes: tuple[str, ...] = ()


def summarize_file(file: Path, kind: FileKind, texts: Path | None) -> FileSummary:
    """Read a file of the given kind, with all the checks that a job would make.

    Args:
        file: a file or a directory.
        kind: the kind of file.
        texts: for word vectors, the texts whose vocabulary they should cover.

    Raises:
        GreedwError, typer.BadParameter: the file cannot be used.
    """
    if kind is FileKind.VECTORS:
        return _vectors(file, texts)
    return _READERS[kind](file)


def _texts(file: Path) -> FileSummary:
    try:
        texts = load_texts(path_text(file.absolute()))
    except DataSetError:
        unlabeled = None if file.is_dir() else _unlabeled_texts(file)
        if unlabeled is None:
            raise
        return unlabeled
    fields = {
        "classes": texts.texts_by_class(),
        "samples": len(texts.train),
        "held_out": len(texts.held_out),
        "words": len(texts.vocabulary),
    }
    return FileSummary(texts.summary, texts.digest.hex(), fields, texts.notes)


def _unlabeled_texts(file: Path) -> FileSummary | None:
    """Summarize a file of unlabeled texts; None if the file is something else."""
    try:
        count, digest = count_unlabeled_texts(file)
    except DataSetError:
        return None
    if not count:
        return None
    fields: dict[str, Any] = {"classes": {}, "samples": count, "held_out": 0}
    line = f"{formatting.plural(count, 'text')} without labels"
    return FileSummary(line, digest.hex(), fields, ("greedw predict can classify them",))


def _graph(file: Path) -> FileSummary:
    # Imported lazily: it compiles kernels, which other kinds of file do not need.
    from greedw_p2p.data.graphs.graph import summarize_graph  # noqa: PLC0415

    graph = summarize_graph(path_text(file.absolute()))
    fields = {
        "nodes": graph.nodes,
        "edges": graph.edges,
        "directed": graph.directed,
        "weighted": graph.weighted,
    }
    return FileSummary(graph.summary, graph.digest.hex(), fields, graph.notes)


def _images(file: Path) -> FileSummary:
    directory = file if file.is_dir() else file.absolute().parent
    digits = load_digits(path_text(directory.absolute()))
    fields = {
        "classes": digits.images_by_class(),
        "samples": len(digits.train),
        "held_out": len(digits.held_out),
    }
    return FileSummary(digits.summary, digits.digest.hex(), fields)


def _vectors(file: Path, texts: Path | None) -> FileSummary:
    vocabulary = () if texts is None else load_texts(path_text(texts.absolute())).vocabulary
    vectors = summarize_vectors(path_text(file.absolute()), vocabulary)
    words = formatting.plural(vectors.words, "word")
    line = f"{words}, with vectors of dimension {vectors.dimension}"
    fields = {"words": vectors.words, "dimension": vectors.dimension}
    if texts is not None:
        line = f"{vectors.coverage_summary(vocabulary)}; the file has {line}"
        # JSON keys: "wanted" is the vocabulary size, and "found" counts its words with a vector.
        fields |= {"found": vectors.matched_words, "wanted": len(vocabulary)}
    return FileSummary(line, vectors.digest.hex(), fields, vectors.notes)


def _names(file: Path) -> FileSummary:
    notes: Notes = []
    names = read_names(str(file), notes)
    names = names[: max((number for number, name in enumerate(names, 1) if name), default=0)]
    shown = ", ".join(names[:_NAMES_SHOWN]) + (", ..." if len(names) > _NAMES_SHOWN else "")
    content = hashlib.blake2b("\n".join(names).encode(), digest_size=DIGEST_BYTES)
    line = f"names for {formatting.plural(len(names), 'node')}, from 0: {shown}"
    return FileSummary(line, content.hexdigest(), {"nodes": len(names)}, tuple(notes))


def _job(file: Path) -> FileSummary:
    notes: list[str] = []
    try:
        request = build_request({}, file)
        _check_request(request, file)
    except DaemonError:
        request = build_request({"kind": "text-cnn"}, file)
        del request["kind"]
        notes.append("it does not specify what to train: greedw train KIND --config FILE")
    paths = [str(request[name]) for name in ("data_dir", "embeddings") if name in request]
    if str(request.get("kind")).endswith(".py"):
        paths.append(str(request["kind"]))
    notes += [
        f"{path} does not exist on this machine" for path in paths if not path_of(path).exists()
    ]
    options = ", ".join(
        f"{_OPTION_NAMES.get(name, name)} {value}" for name, value in request.items()
    )
    return FileSummary(f"a job: {options}", _digest(file), {"options": request}, tuple(notes))


def _check_request(request: Mapping[str, Any], file: Path) -> None:
    """Apply the daemon's checks, such as rejecting momentum for an optimizer that has none."""
    if request["kind"] not in training_kinds():
        return
    try:
        JobRequest.parse(dict(request))
    except DaemonError as error:
        raise DataSetError(f"{path_text(file)}: {error}", hint=error.hint) from error


def _settings(file: Path) -> FileSummary:
    environment = {CONFIG_VARIABLE: str(file)}
    read_settings(collect_raw_settings({}, environment))
    settings = {
        name: one.text for name, one in gather(list(all_settings()), {}, environment).items()
    }
    shown = ", ".join(f"{name} {text}" for name, text in settings.items())
    return FileSummary(
        f"settings of greedwd: {shown or 'none'}", _digest(file), {"settings": settings}
    )


def _token(file: Path) -> FileSummary:
    invitation = parse_token(read_token(str(file)))
    addresses = [str(address) for address in invitation.addresses]
    # Digest only fields that are public within the cluster, never the secret.
    public = invitation.cluster.encode() + invitation.token_id
    digest = hashlib.blake2b(public, digest_size=DIGEST_BYTES).hexdigest()
    line = f"an invitation from {' or '.join(addresses)}; use it with greedw join --token-file FILE"
    return FileSummary(line, digest, {"addresses": addresses})


def _digest(file: Path) -> str:
    try:
        with open(file, "rb", opener=open_regular) as content:
            hashed = hashlib.file_digest(content, lambda: hashlib.blake2b(digest_size=DIGEST_BYTES))
    except OSError as error:
        raise DataSetError(f"cannot read {path_text(file)}: {error.strerror}") from error
    return hashed.hexdigest()


_READERS: Final[Mapping[FileKind, Callable[[Path], FileSummary]]] = {
    FileKind.TEXTS: _texts,
    FileKind.GRAPH: _graph,
    FileKind.IMAGES: _images,
    FileKind.NAMES: _names,
    FileKind.JOB: _job,
    FileKind.SETTINGS: _settings,
    FileKind.TOKEN: _token,
}
