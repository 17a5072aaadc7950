"""Translates the command lines of torchrun and ``accelerate launch``.

An option is translated, or cannot change the result, or causes a note. All others are errors.
"""

import json
import os
import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path
from typing import Any, Final, NamedTuple, cast

from greedw_p2p.data.input_files import open_stream, read_limited
from greedw_p2p.limits import SETTINGS_BYTES_MAX

PYTHON: Final = "python"

LOCAL_RANK_OPTION: Final = "--local-rank=0"
"""The legacy launcher's argument. All ranks get one command, so each corrects the number."""

_LEGACY: Final = "torch.distributed.launch"
_TORCHRUN: Final = ("torchrun", "torch.distributed.run", _LEGACY)
_ACCELERATE: Final = ("accelerate", "accelerate.commands.accelerate_cli")
_ACCELERATE_LAUNCH: Final = ("accelerate-launch", "accelerate.commands.launch")
_SHORT: Final = {"-m": "--module", "-q": "--quiet", "-r": "--redirects", "-t": "--tee"}

_PLACEMENT: Final = (
    "gpu_ids", "local_addr", "machine_rank", "main_process_ip", "master_addr", "node_rank",
    "num_machines", "numa_binding", "rdzv_endpoint",
)  # fmt: skip
_OUTPUT: Final = (
    "duplicate_stderr_filters", "duplicate_stdout_filters", "local_ranks_filter", "log_dir",
    "logs_specs", "redirects", "tee",
)  # fmt: skip
_AGENT: Final = (
    "event_log_handler", "main_process_port", "master_port", "monitor_interval", "rdzv_backend",
    "rdzv_conf", "rdzv_id", "role", "shutdown_timeout", "signals_to_handle", "start_method",
)  # fmt: skip
_SHARED_OPTIONS: Final = (*_PLACEMENT, *_OUTPUT, *_AGENT, "max_restarts")

_TORCHRUN_OPTIONS: Final = (*_SHARED_OPTIONS, "nnodes", "nproc_per_node")
_TORCHRUN_FLAGS: Final = (
    "module", "no_python", "run_path", "standalone", "use_env", "virtual_local_rank",
)  # fmt: skip

_FLAG_VARIABLES: Final = {
    "cpu": "ACCELERATE_USE_CPU",
    "debug": "ACCELERATE_DEBUG_MODE",
    "dynamo_use_dynamic": "ACCELERATE_DYNAMO_USE_DYNAMIC",
    "dynamo_use_fullgraph": "ACCELERATE_DYNAMO_USE_FULLGRAPH",
    "dynamo_use_regional_compilation": "ACCELERATE_DYNAMO_USE_REGIONAL_COMPILATION",
    "enable_cpu_affinity": "ACCELERATE_CPU_AFFINITY",
    "use_cpu": "ACCELERATE_USE_CPU",
    "use_fsdp": "ACCELERATE_USE_FSDP",
}
_OPTION_VARIABLES: Final = {
    "dynamo_backend": "ACCELERATE_DYNAMO_BACKEND",
    "dynamo_mode": "ACCELERATE_DYNAMO_MODE",
    "fsdp_transformer_layer_cls_to_wrap": "FSDP_TRANSFORMER_CLS_TO_WRAP",
    "mixed_precision": "ACCELERATE_MIXED_PRECISION",
}
_FSDP_DEFAULTS: Final = {
    "fsdp_activation_checkpointing": "false",
    "fsdp_activation_checkpointing_offload": "false",
    "fsdp_auto_wrap_policy": "",
    "fsdp_backward_prefetch": "",
    "fsdp_cpu_ram_efficient_loading": "true",
    "fsdp_forward_prefetch": "false",
    "fsdp_ignored_modules": "",
    "fsdp_min_num_params": "100000000",
    "fsdp_offload_params": "false",
    "fsdp_reshard_after_forward": "true",
    "fsdp_sharding_strategy": "FULL_SHARD",
    "fsdp_state_dict_type": "",
    "fsdp_sync_module_states": "true",
    "fsdp_use_orig_params": "true",
    "fsdp_version": "1",
}
"""The launcher's defaults, which differ from the library's. Each variable has its option's name."""

_UNQUOTED_NO: Final = {"distributed_type": "NO", "dynamo_backend": "no", "mixed_precision": "no"}
"""The values that YAML reads as false."""

_DEEPSPEED_ONLY: Final = ("gradient_accumulation_steps", "gradient_clipping")
_THREADS: Final = ("num_cpu_threads_per_process",)
_ACCELERATE_OPTIONS: Final = (
    *_SHARED_OPTIONS, *_OPTION_VARIABLES, *_FSDP_DEFAULTS, *_DEEPSPEED_ONLY, *_THREADS,
    "config_file", "main_training_function", "num_processes",
)  # fmt: skip
_ACCELERATE_FLAGS: Final = (
    *_FLAG_VARIABLES, "downcast_bf16", "module", "multi_gpu", "no_python", "quiet", "same_network",
)  # fmt: skip


class Launch(NamedTuple):
    """The meaning of a launcher's command line.

    Attributes:
        words: the command of each rank. It starts with ``python`` unless ``--no-python`` is given.
        ranks: the world size, or 0 for one rank per node.
        variables: environment variables for all ranks.
        notes: lines for the user about options that have no effect.
    """

    words: tuple[str, ...]
    ranks: int
    restarts_max: int
    variables: dict[str, str]
    notes: tuple[str, ...]


def accelerate_defaults_path() -> str:
    """Return the file that ``accelerate config`` writes for this user."""
    cache = os.path.join(os.environ.get("XDG_CACHE_HOME", "~/.cache"), "huggingface")
    home = os.path.expanduser(os.environ.get("HF_HOME", cache))
    return os.path.join(home, "accelerate", "default_config.yaml")


def parse_launcher(words: Sequence[str], accelerate_defaults: str = "") -> Launch | None:
    """Interpret a command line, or return None if it starts no launcher.

    Raises:
        ValueError: the launcher or one of its options is invalid or not supported.
    """
    program, rest = _program_of(list(words))
    if program in _TORCHRUN:
        return _parse_torchrun(program, rest)
    default = accelerate_defaults or accelerate_defaults_path()
    if program in _ACCELERATE and rest[:1] == ["launch"]:
        return _parse_accelerate(rest[1:], default)
    if program in _ACCELERATE_LAUNCH:
        return _parse_accelerate(rest, default)
    if program == "deepspeed":
        raise ValueError("greedw does not support the deepspeed launcher. Use torchrun with DDP")
    return None


def _program_of(words: list[str]) -> tuple[str, list[str]]:
    """Return the name of a command's program or module, and its arguments."""
    if words and re.fullmatch(r"python[\d.]*", os.path.basename(words[0])):
        del words[0]
    while words:
        if not (word := words.pop(0)).startswith("-"):
            return os.path.basename(word), words
        if option := re.fullmatch(r"-[a-zA-Z]*?([cmWX])(.*)", word, re.DOTALL):
            value = option[2] or (words.pop(0) if words else "")
            if option[1] in "cm":
                return (value if option[1] == "m" else ""), words
    return "", []


def _split(
    launcher: str, words: list[str], valued: Collection[str], flags: Collection[str]
) -> tuple[dict[str, str], list[str]]:
    """Return a launcher's options, which may be abbreviated, and the script with its arguments."""
    options: dict[str, str] = {}
    while words and words[0].startswith("-") and (word := words.pop(0)) != "--":
        typed, has_value, value = word.partition("=")
        name = _SHORT.get(typed, typed).removeprefix("--").replace("-", "_")
        matches = [known for known in (*valued, *flags) if known.startswith(name)]
        if name not in matches and len(matches) != 1:
            raise ValueError(f"greedw does not support the option {typed} of {launcher}. Omit it")
        if (name := name if name in matches else matches[0]) in flags:
            if has_value:
                raise ValueError(f"the option {typed} of {launcher} takes no value")
            options[name] = "true"
        elif has_value or words:
            options[name] = value if has_value else words.pop(0)
    if not words:
        raise ValueError(f"name a script after the options of {launcher}")
    if words[1:2] == ["--"]:  # the launcher's argparse consumes it
        del words[1]
    return options, words


def _command(options: dict[str, str], script: list[str]) -> tuple[str, ...]:
    if "module" in options and "no_python" in options:
        raise ValueError("--module and --no-python exclude each other")
    if "no_python" in options:
        return tuple(script)
    return (PYTHON, "-m", *script) if "module" in options else (PYTHON, *script)


def _number(options: dict[str, str], name: str, least: int) -> int:
    if not (text := options.get(name, str(least))).isdecimal() or int(text) < least:
        raise ValueError(f"--{name} must be a whole number of at least {least}, not {text!r}")
    return int(text)


def _notes(options: dict[str, str]) -> Iterator[str]:
    for names, reason in (
        (_PLACEMENT, "one greedw run places, starts and connects all ranks"),
        (_OUTPUT, "greedw records the ranks' output"),
        (_THREADS, "each daemon sets the threads of its ranks"),
        (_DEEPSPEED_ONLY, "accelerate launch passes that only to DeepSpeed"),
    ):
        if given := [f"--{name}" for name in names if name in options]:
            yield f"ignoring {', '.join(given)}: {reason}"


def _parse_torchrun(launcher: str, words: list[str]) -> Launch:
    options, script = _split(launcher, words, _TORCHRUN_OPTIONS, _TORCHRUN_FLAGS)
    for name in "nnodes", "nproc_per_node", "max_restarts":
        if value := os.environ.get(f"PET_{name.upper()}"):
            options.setdefault(name, value)
    if launcher == _LEGACY and "use_env" not in options:
        script.insert(1, LOCAL_RANK_OPTION)
    notes, ranks = list(_notes(options)), 0
    if bounds := re.fullmatch(r"(\d+):(\d+)", options.get("nnodes", "")):
        options["nnodes"] = bounds[2]
    if bounds and bounds[1] != bounds[2]:
        notes.append(
            f"ignoring the range --nnodes {bounds[0]}: the world size is fixed at the start"
        )
    elif options.get("nproc_per_node") in {"auto", "cpu", "gpu", "xpu"}:
        if _number(options, "nnodes", 1) > 1:
            notes.append("ignoring --nnodes, because --nproc_per_node is not a number")
    elif options.keys() & {"nnodes", "nproc_per_node"}:
        ranks = _number(options, "nnodes", 1) * _number(options, "nproc_per_node", 1)
    restarts = _number(options, "max_restarts", 0)
    return Launch(_command(options, script), ranks, restarts, {}, tuple(notes))


def _parse_accelerate(words: list[str], default: str) -> Launch:
    options, script = _split("accelerate launch", words, _ACCELERATE_OPTIONS, _ACCELERATE_FLAGS)
    notes = list(_notes(options))
    if "config_file" in options:
        options = _configured_options(options["config_file"], options) | options
    elif os.path.isfile(default) and "cpu" not in options:
        configured = _configured_options(default, options)
        for name in "num_processes", "use_cpu":
            configured.pop(name, None)
        options = configured | options
        notes.append(
            f"using {default} without num_processes and use_cpu, which are for one machine"
        )
    if (precision := options.get("mixed_precision", "no")) not in {"no", "fp16", "bf16"}:
        raise ValueError(f"greedw supports --mixed_precision no, fp16 and bf16, not {precision!r}")
    if "dynamo_backend" in options:
        options["dynamo_backend"] = options["dynamo_backend"].upper()
    names = _FLAG_VARIABLES | _OPTION_VARIABLES
    if "use_fsdp" in options:
        names |= {name: name.upper() for name in _FSDP_DEFAULTS}
        options = _FSDP_DEFAULTS | options
    variables = {names[name]: value for name, value in options.items() if name in names and value}
    ranks = _number(options, "num_processes", 1) if "num_processes" in options else 0
    restarts = _number(options, "max_restarts", 0)
    return Launch(_command(options, script), ranks, restarts, variables, tuple(notes))


def _configured_options(path: str, given: dict[str, str]) -> dict[str, str]:
    """Return the options in a file of ``accelerate config``."""
    from yaml import YAMLError, safe_load  # noqa: PLC0415 - most processes do not need it

    try:
        with open_stream(Path(path)) as file:
            text = read_limited(file, SETTINGS_BYTES_MAX).decode()
        content: Any = json.loads(text) if path.endswith(".json") else safe_load(text)
    except (OSError, ValueError, RecursionError, YAMLError) as error:
        raise ValueError(f"Accelerate's configuration {path} cannot be read: {error}") from error
    if content and not hasattr(content, "items"):
        raise ValueError(f"Accelerate's configuration {path} must have the form KEY: VALUE")
    options: dict[str, str] = {}
    for section, key, written in _entries(content or {}):
        prefix = section.removesuffix("config")
        name = prefix + key.removeprefix(prefix)
        value = written.lower() if written in {"True", "False"} else written
        if value == "false":
            value = _UNQUOTED_NO.get(name, value)
        if value in {"", "None"} or name.startswith("tpu_"):
            continue
        if (name, value) in {("compute_environment", "LOCAL_MACHINE"), ("num_processes", "-1")}:
            continue
        if name == "distributed_type" and re.fullmatch(r"NO|FSDP|MULTI_\w+", value):
            if value == "FSDP" and "multi_gpu" not in given:
                options["use_fsdp"] = "true"
        elif name in _ACCELERATE_OPTIONS or name in _ACCELERATE_FLAGS:
            options[name] = value
        else:
            raise ValueError(f"greedw does not support {name}: {value} in {path}. Remove it")
    return options


def _entries(content: Any, section: str = "") -> Iterator[tuple[str, str, str]]:  # noqa: ANN401
    """Yield each section, key and value. A list has commas, as in the launcher's options."""
    for key, value in content.items():
        if hasattr(value, "items") and not section:
            yield from _entries(value, str(key))
        elif isinstance(value, list):
            yield section, str(key), ",".join(map(str, cast("list[object]", value)))
        else:
            yield section, str(key), str(value)
