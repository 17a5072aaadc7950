"""Fixtures that run ranks against the user's disk, with a file server in place of daemons."""

import os
import socket
import subprocess
import sys
import textwrap
import threading
import time
from collections import Counter
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from greedw_cli.scripts.supervisor.file_server.server import OriginServer, _outputs_of
from greedw_cli.scripts.supervisor.rank_program import pack_command, rank_0_environment
from greedw_cli.scripts.user_command import UserCommand
from greedw_daemon.ranks import protocol
from greedw_daemon.runs.record import RunRecord
from greedw_p2p.compute.shipping import bundle
from greedw_p2p.disk_limit import publish_limit

HIDING = ["unshare", "-rm", "sh", "-c", 'mount -t tmpfs none "$0" && exec "$@"']
PRELUDE = """\
import gc, glob, os, shutil, subprocess, sys, time
from pathlib import Path
from greedw_daemon.ranks.connection import RankConnection

(hook,) = (one for one in gc.get_objects() if type(one).__name__ == "DiskClient")
rank, daemon = int(os.environ["RANK"]), RankConnection(hook._settings.rank)

def barrier(value=None):
    hook.before_collective()
    values = daemon.ask_origin([b"gather", repr(value).encode()])
    hook.after_collective()
    assert len(set(values)) == 1, values

def traffic():
    return [int(one) for one in daemon.ask_origin([b"traffic"])]

def read(path):
    return Path(path).read_text()

def write(path, text):
    Path(path).write_text(text)

def error_of(function, *arguments):
    try:
        function(*arguments)
    except OSError as error:
        return str(error)
"""
"""``barrier`` also checks that all ranks pass the same value."""


def write(path, content=""):
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(content)


def packed(*words, **fields):
    arguments = UserCommand.resolve(words, sys.executable).python_arguments
    words, arguments = (tuple(map(os.fsencode, one)) for one in (words, arguments))
    return pack_command(RunRecord(os.getcwdb(), words, 0, python_arguments=arguments, **fields))


class Daemons:
    """Passes file requests to the server, and gathers values in place of a collective."""

    def __init__(self, state, server, ranks):
        self.server, self.lock, self.barrier = server, threading.Lock(), threading.Barrier(ranks)
        self.values, self.calls, self.nbytes, self.messages = {}, Counter(), Counter(), []
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind(str(state / protocol.SOCKET_NAME))
        self.listener.listen()
        threading.Thread(target=self.serve, daemon=True).start()

    def serve(self):
        with (
            suppress(OSError, threading.BrokenBarrierError),
            self.listener.accept()[0] as peer,
            peer.makefile("rb") as stream,
        ):
            threading.Thread(target=self.serve, daemon=True).start()
            rank = None
            while length := stream.read(protocol.LENGTH_BYTES):
                match message := protocol.decode(stream.read(int.from_bytes(length))):
                    case protocol.Attach():
                        rank, reply = message.rank, protocol.Attached(0)
                    case protocol.FileMessages(payloads):
                        reply = protocol.FileMessages(self.answer(rank, payloads))
                    case _:
                        self.messages.append(message)
                        reply = isinstance(message, protocol.LocalFailure) and protocol.Notice("")
                peer.sendall(protocol.encode(reply) if reply else b"")

    def answer(self, rank, payloads):
        if payloads[0] == b"traffic":
            return b"%d" % self.calls[rank], b"%d" % self.nbytes[rank]
        if payloads[0] == b"gather":
            self.values[rank] = payloads[1]
            self.barrier.wait()
            values = tuple(self.values.values())
            self.barrier.wait()
            return values
        with self.lock:
            replies = tuple(self.server.handle(rank, one) for one in payloads)
        assert max(map(len, payloads + replies)) <= protocol.FILE_MESSAGE_BYTES_MAX
        self.calls[rank] += 1
        self.nbytes[rank] += sum(map(len, payloads + replies))
        return replies


@pytest.fixture(autouse=True)
def user(tmp_path, monkeypatch):
    """The user's disk. The working directory is its ``project``."""
    (tmp_path / "user/project").mkdir(parents=True)
    monkeypatch.chdir(tmp_path / "user/project")
    return tmp_path / "user"


@pytest.fixture
def run(user, tmp_path_factory):
    daemon_variables = os.environ | {"PYTHONPATH": ""}

    def start(source, *words, ranks=2, statuses=None, prefix=(*HIDING, user), free=0, **fields):
        member_variables = fields.pop("member_variables", {})
        write("train.py", PRELUDE + textwrap.dedent(source))
        words, state = words or ("train.py",), tmp_path_factory.mktemp("s")
        program, directory = packed(*words, **fields), state / "files"
        files = dict(bundle.unpack(program.pack()).files)
        files |= {n: Path(program.layout.path_of(n)).read_bytes() for n in program.data.sizes}
        bundle.write(bundle.Bundle("", files), directory)
        publish_limit(state, free)
        _outputs_of.cache_clear()  # each run has its own supervisor
        for rank in range(ranks):
            (state / str(rank)).mkdir()
        daemons, processes = Daemons(state, OriginServer(program.layout, state / "0"), ranks), []
        for rank in range(ranks):
            settings = protocol.RankSettings(bytes(state), "run", rank, tuple("abc"[:ranks]))
            if rank:
                member = [sys.executable, "-P", "-m", "greedw_cli.scripts.member_supervisor.main"]
                command = [*prefix, *member, directory, state / str(rank)]
                options = {"cwd": state, "env": daemon_variables | member_variables}
            else:
                command = UserCommand.resolve(words, sys.executable).argv(sys.executable)
                options = {"env": rank_0_environment(program, settings, os.environ, state / "0")}
            processes.append(
                subprocess.Popen(command, stdin=subprocess.PIPE, start_new_session=True, **options)
            )
            with processes[-1].stdin as stdin:
                stdin.write(msgspec.msgpack.encode(settings))
        try:
            while None in (found := [one.poll() for one in processes]):
                daemons.server.has_rank_0_exited = found[0] is not None
                if any(found):
                    daemons.barrier.abort()
                time.sleep(0.02)
        finally:
            for process in processes:
                process.kill()
            daemons.listener.shutdown(socket.SHUT_RDWR)
            daemons.listener.close()
        assert found == (statuses or [0] * ranks), daemons.messages
        left = (one for one in directory.rglob("*") if one.is_file())
        assert {str(one.relative_to(directory)): one.read_bytes() for one in left} == files
        notes = daemons.server.finish()
        return SimpleNamespace(
            notes=notes, messages=daemons.messages, problem=daemons.server.problem
        )

    return start


def failure_text(message):
    """Return the text of a message that must end the run."""
    assert isinstance(message, protocol.LocalFailure), message
    return message.text
