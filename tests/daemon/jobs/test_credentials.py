"""Credential variables are recognized, masked, and kept in memory only during their job."""

from pathlib import Path

import pytest

from greedw_daemon.programs.credentials import UNUSED_US
from greedw_daemon.worker.hosting.masking import CredentialMask
from greedw_daemon.worker.messages import DataProbed, encode
from greedw_p2p.compute.shipping.bundle import Bundle, digest_of, pack
from greedw_p2p.compute.shipping.launch import LaunchSettings, is_secret_variable
from greedw_p2p.errors import DaemonError, DataSetError
from tests.support.jobs.program_node import ProgramNode

from .conftest import run

VALUES = {"HF_TOKEN": b"private-value"}


def packed_program() -> bytes:
    bundle = Bundle("tiny.py", {"tiny.py": b""})
    return pack(
        LaunchSettings.create(bundle, Path(), (), ["HF_TOKEN=private-value"]).added_to(bundle)
    )


def test_credentials_are_distinguished_from_settings() -> None:
    for secret in ("HF_TOKEN=x", "DB_PASSWORD=abc", "AWS_ACCESS_KEY_ID=abcdefgh", "U=a://b:c@d/e"):
        assert is_secret_variable(*secret.split("=")), secret
    for setting in ("EOS_TOKEN=</s>", "TOKENIZER=bert-base", f"KEY_FILE={__file__}", "HF_TOKEN="):
        assert not is_secret_variable(*setting.split("=", 1)), setting


@pytest.mark.parametrize(
    ("setting", "secret"),
    [
        ("EOS_TOKEN=<|endoftext|>", "BOT_TOKEN=endoftext"),
        ("LABEL_KEY=sentence1", "TARGET_KEY=9f8a7b6c5d"),
        ("KEY_COLUMN=customer_id", "KEY_COLUMN=hf_" + "Qz" * 17),
        ("TOKEN_BUDGET=100000000", "TOKEN=100000000"),
        ("TOKEN_DIR=out/tokens", "TOKEN_DIR=ftp://me:word@host/tokens"),
        ("USE_API_KEY=1", "DB_PASS=hunter2"),
    ],
)
def test_setting_is_no_credential_despite_a_similar_name(setting: str, secret: str) -> None:
    assert not is_secret_variable(*setting.split("="))
    assert is_secret_variable(*secret.split("="))


def test_programs_with_credentials_have_no_values_and_never_share_a_digest() -> None:
    assert b"private" not in packed_program()
    assert packed_program() != packed_program()


def test_mask_hides_a_value_in_reports_and_in_output_that_is_split_anywhere() -> None:
    mask, text = CredentialMask(), b"a private-value p\n"
    mask.add(VALUES.items())
    for cut in range(len(text)):
        assert mask.output(text[:cut]) + mask.output(text[cut:]) == b"a ************* p\n"
    report = DataProbed(b"private-value", 1, 0, 0, None, ("private-value",))
    masked = mask.report(report, encode(report))
    assert (masked.digest, masked.description) == (report.digest, ("*" * 13,))


def test_values_are_accepted_for_a_local_program_and_last_until_its_job_ends(tmp_path) -> None:
    async def scenario() -> None:
        node, packed = ProgramNode(tmp_path), packed_program()
        credentials, digest = node.programs.credentials, digest_of(packed)
        node.files.write_packed(digest, packed, is_local=False)
        with pytest.raises(DaemonError, match="submitted on another machine"):
            await credentials.provide(digest, VALUES)
        node.files.write_packed(digest, packed, is_local=True)
        with pytest.raises(DaemonError, match="not the credentials"):
            await credentials.provide(digest, {"OTHER": b"value"})
        await credentials.provide(digest, VALUES)
        used = [digest]
        credentials.programs_in_use = lambda: used
        credentials.tick(2 * UNUSED_US)
        assert await credentials.obtain(digest) == VALUES
        used.clear()
        credentials.tick(1)
        with pytest.raises(DataSetError, match="no member has the value of HF_TOKEN"):
            await credentials.obtain(digest)
        assert not node.store.pins()

    run(scenario())
