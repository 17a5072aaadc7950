"""The command lines of torchrun and accelerate launch."""

from pathlib import Path

import pytest

from greedw_cli.scripts.rank_start.launch_commands import parse_launcher

CONFIGURATION = """\
compute_environment: LOCAL_MACHINE
distributed_type: FSDP  # a comment
downcast_bf16: 'no'
deepspeed_config: {}
fsdp_config:
  fsdp_version: 2
  transformer_layer_cls_to_wrap: Block
mixed_precision: "bf16"
num_processes: 8
tpu_env: []
use_cpu: false
"""


@pytest.fixture(autouse=True)
def _empty_home(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HF_HOME", str(tmp_path))


def parse(command):
    return parse_launcher(command.split())


@pytest.mark.parametrize(
    "command", ["", "python", "a.py torchrun", "accelerate env", "python -c torchrun", "-m pip"]
)
def test_other_command_is_no_launcher(command):
    assert parse(command) is None


@pytest.mark.parametrize(
    ("command", "words", "ranks"),
    [
        ("torchrun --standalone a.py --nnodes 2 -m", "python a.py --nnodes 2 -m", 0),
        ("bin/torchrun --nnodes=2:2 --nproc_per_node 4 -m a", "python -m a", 8),
        ("python3 bin/torchrun --nproc 2 --no-python ./a.sh", "./a.sh", 2),
        ("python -W ignore -um torch.distributed.run --nproc-per-node gpu a", "python a", 0),
        ("torchrun --nnodes 1:4 -- a.py", "python a.py", 0),
        ("torchrun -m a -- --logs b -- c", "python -m a --logs b -- c", 0),
        ("-m torch.distributed.launch a.py x", "python a.py --local-rank=0 x", 0),
        ("-m torch.distributed.launch --use_env a.py", "python a.py", 0),
        ("accelerate launch --multi_gpu --num-processes 4 --num_machines 2 a", "python a", 4),
        ("accelerate-launch -m a", "python -m a", 0),
    ],
)
def test_launcher_gives_the_script_and_the_ranks(command, words, ranks):
    assert parse(command)[:2] == (tuple(words.split()), ranks)


def test_options_become_restarts_variables_and_notes():
    launch = parse("accelerate launch --max_restarts 2 --dynamo_backend=eager --cpu --gpu_ids 0 a")

    assert launch.restarts_max == 2
    assert launch.variables == {"ACCELERATE_DYNAMO_BACKEND": "EAGER", "ACCELERATE_USE_CPU": "true"}
    assert [note.partition(":")[0] for note in launch.notes] == ["ignoring --gpu_ids"]


def test_configuration_applies_unless_an_option_overrides_it():
    Path("c.yaml").write_text(CONFIGURATION)
    launch = parse("accelerate launch --config_file c.yaml --mixed_precision fp16 a.py")

    assert launch.ranks == 8
    expected = {
        "ACCELERATE_MIXED_PRECISION": "fp16",
        "ACCELERATE_USE_FSDP": "true",
        "FSDP_VERSION": "2",
        "FSDP_TRANSFORMER_CLS_TO_WRAP": "Block",
        "FSDP_USE_ORIG_PARAMS": "true",
    }
    assert launch.variables.items() >= expected.items()


def test_configuration_may_have_lists_inline_mappings_and_an_unquoted_no():
    Path("c.yaml").write_text(
        "distributed_type: FSDP\nmixed_precision: no\ngpu_ids:\n- 0\n- 1\n"
        "fsdp_config: {transformer_layer_cls_to_wrap: [Block, Head]}"
    )
    variables = parse("accelerate launch --config_file c.yaml a.py").variables

    assert variables["FSDP_TRANSFORMER_CLS_TO_WRAP"] == "Block,Head"
    assert variables["ACCELERATE_MIXED_PRECISION"] == "no"


def test_default_configuration_applies_without_its_process_count():
    Path("accelerate").mkdir()
    Path("accelerate/default_config.yaml").write_text(
        '{"mixed_precision": "bf16", "num_processes": 1, "use_cpu": true, "fsdp_config": {}}'
    )
    launch = parse("accelerate launch a.py")

    assert (launch.ranks, launch.variables) == (0, {"ACCELERATE_MIXED_PRECISION": "bf16"})
    assert "without num_processes" in launch.notes[0]


@pytest.mark.parametrize(
    ("command", "error"),
    [
        ("torchrun --nnodes", "name a script"),
        ("torchrun --nnodes 0 a.py", "at least 1, not '0'"),
        ("torchrun --n 2 a.py", "option --n of torchrun"),
        ("torchrun --module=no a.py", "takes no value"),
        ("torchrun -m --no-python a", "exclude each other"),
        ("deepspeed a.py", "deepspeed launcher"),
        ("accelerate launch --use_deepspeed a.py", "option --use_deepspeed"),
        ("accelerate launch --mixed_precision fp8 a.py", "not 'fp8'"),
        ("accelerate launch --config_file missing a.py", "missing cannot be read"),
        ("accelerate launch --config_file list a.py", "must have the form KEY: VALUE"),
        ("accelerate launch --config_file code a.py", "code cannot be read"),
        ("accelerate launch --config_file zero a.py", "distributed_type: DEEPSPEED in zero"),
    ],
)
def test_invalid_or_unsupported_option_is_an_error(command, error):
    Path("list").write_text("- 1")
    Path("code").write_text("debug: !!python/name:os.getcwd")
    Path("zero").write_text("distributed_type: DEEPSPEED")
    with pytest.raises(ValueError, match=error):
        parse(command)
