"""A program's trained model, which ``export`` and ``predict`` can load without the data."""

import gc
import os
from collections.abc import Callable
from contextlib import nullcontext, suppress
from pathlib import Path
from typing import Any, Final

import msgspec
import numpy as np

from greedw_p2p.compute.analysis.job_checks import check_data
from greedw_p2p.compute.jobs.job import StateBytes
from greedw_p2p.compute.programs.batches import to_device
from greedw_p2p.compute.programs.flat_layout import FlatLayout
from greedw_p2p.compute.programs.host import ProgramHost
from greedw_p2p.compute.programs.model_file import ModelFile
from greedw_p2p.compute.programs.model_recipe import ModelRecipe, dry_run_samples
from greedw_p2p.compute.programs.numpy_backend import numpy_model_file, trained_arrays
from greedw_p2p.compute.programs.program import Program
from greedw_p2p.compute.programs.stored_model import model_file_of, model_file_path, read_model_file
from greedw_p2p.compute.programs.type_guards import is_mapping
from greedw_p2p.compute.shipping.launch import LaunchSettings, is_secret_variable
from greedw_p2p.compute.snapshot import Snapshot
from greedw_p2p.description.program_settings import DIGEST_LAYOUT
from greedw_p2p.description.spec import JobSpec
from greedw_p2p.errors import CheckpointError, DataSetError
from greedw_p2p.loading.inference.variable_state import has_variable_state
from greedw_p2p.loading.main_file import load, open_program
from greedw_p2p.loading.program_loader import ProgramLoader
from greedw_p2p.loading.script_detection import refusing_training


def model_file_without_data(program: Program, model: Any, checksum: int) -> ModelFile | None:  # noqa: ANN401
    """Return the model file of a version 0.2.0 job, or None if ``checksum`` differs."""
    if not is_mapping(model):
        from greedw_p2p.compute.pytorch.export.saving import describe_model_0_2  # noqa: PLC0415

        return describe_model_0_2(program, model, checksum)
    flat = FlatLayout.from_arrays((), trained_arrays(program, model))
    return numpy_model_file(flat.locations) if flat.checksum == checksum else None


class TrainedProgram:
    """A program job's model after ``rounds`` rounds."""

    def __init__(
        self,
        spec: JobSpec,
        state: StateBytes,
        rounds: int,
        prepare: Callable[[], None] = lambda: None,
        host: ProgramHost | None = None,
        own_weights: Snapshot | None = None,
    ) -> None:
        """Read the job's model file. If there is none, run the program to rebuild it.

        ``prepare`` is called before the program runs. It checks that this machine permits the
        program, and unpacks it. A script's ``own_weights`` replace ``state`` and the model file.

        Raises:
            DataSetError: there is no model file, and the program does not reproduce the job's
                model.
        """
        self.spec: Final = spec
        self.host: Final = host or ProgramHost()
        self.rows: Final = state.view(np.float32).reshape(1 + len(spec.state_slots), -1)
        self.rounds: Final = rounds
        self.data_error: DataSetError | None = None
        """The error that ``data()`` raised when the ``program`` method called it, if any."""

        self._prepare = prepare
        self._variables: dict[str, bytes] = {}
        self._frozen_stride = 1
        self.file: Final = self._read_model_file(own_weights)
        self._variables = self.file.variables

    def _read_model_file(self, own_weights: Snapshot | None) -> ModelFile:
        if own_weights is None:
            return read_model_file(model_file_path(self.spec)) or self._rebuild_model_file()
        from greedw_p2p.compute.pytorch.export import live_weights  # noqa: PLC0415

        self._frozen_stride = live_weights.FROZEN_STRIDE
        return live_weights.read_model(own_weights)

    def _rebuild_model_file(self) -> ModelFile:
        """Rebuild the model file of a job that this machine never opened, or opened with 0.2.0."""
        self._prepare()
        recipe, checksum = (
            ModelRecipe.from_spec(self.spec),
            DIGEST_LAYOUT.unpack(self.spec.data_digest)[0],
        )
        try:
            program, backend = ProgramLoader(self.host).build(recipe)
        except DataSetError:
            if not recipe.is_from_0_2:
                raise
            program = self.program()
            if found := model_file_without_data(program, program.model(recipe.seed), checksum):
                return found
            raise
        finally:
            load.cache_clear()
        if FlatLayout.from_arrays(backend.buffers, backend.trained).checksum != checksum:
            raise DataSetError(
                f"model() in {program.name} has different arrays than when the job was started",
                hint="restore the data and the packages that it was trained with",
            )
        return model_file_of(program, backend)

    def program(self, path: str = "", seed: int = 0) -> Program:
        """Import the job's program, or a modified one, with the job's arguments and variables.

        ``data()`` is called because ``model()`` may depend on it, but it is allowed to fail.

        Raises:
            ProgramError: the program cannot be imported.
        """
        self._prepare()
        gc.collect()  # an earlier model has reference cycles, and two may not fit in memory
        launch = LaunchSettings.read(Path(self.spec.data_dir).parent)
        for name in launch.inherited_variables(os.environ):
            if not is_secret_variable(name, os.environ[name]):  # the model file has no credentials
                del os.environ[name]
        launch = msgspec.structs.replace(launch, variables=self._variables | launch.variables)
        with refusing_training(Path(path)) if path else nullcontext():
            program = open_program(Path(path or self.spec.data_dir), launch, seed)
        try:
            program.read_data()
        except DataSetError as error:
            self.data_error = error
        return program

    def check_vocabulary(self, program: Program) -> None:
        """Raise DataSetError unless all that the program derives from its data is as in the job.

        Missing data is accepted if ``data()`` has no place to leave a vocabulary or class list.
        """
        try:
            if self.data_error is not None and has_variable_state(program):
                raise self.data_error
            # A script's own weights have no digest.
            if self.data_error is None and self.spec.data_digest:
                check_data(self.spec, program)
        except DataSetError as error:
            cause = str(error).partition("\n")[0]
            raise DataSetError(
                f"a vocabulary or class list made from the data would not be the job's: {cause}",
                hint=(
                    "restore the data that the job was trained on. To get only the weights: "
                    f"greedw export {self.spec.id} --output model.safetensors"
                ),
            ) from error

    def model(self, program: Program, device: Any = "cpu") -> Any:  # noqa: ANN401
        """Return the program's model with the trained values, in evaluation mode.

        Raises:
            DataSetError: ``model()`` failed, or its model differs from the job's.
        """
        model = program.model(self.spec.seed)
        if not self.file.is_torch:
            arrays = self._stored_arrays()
            shapes = {k: np.shape(v) for k, v in model.items()} if is_mapping(model) else {}
            if shapes != {name: array.shape for name, array in arrays.items()}:
                raise DataSetError(f"model() in {program.name} has different arrays than the job's")
            return arrays
        from greedw_p2p.compute.pytorch.devices import place_model  # noqa: PLC0415
        from greedw_p2p.compute.pytorch.export.saving import restore  # noqa: PLC0415
        from greedw_p2p.compute.pytorch.tensors import default_collate, torch  # noqa: PLC0415

        recipe, device = ModelRecipe.from_spec(self.spec), torch.device(device)
        model = place_model(program, model, device)
        if recipe.first_batch_size and len(program.train) >= recipe.first_batch_size:
            with (
                suppress(DataSetError),
                program.wrap_errors("loss()"),
            ):  # sets ``ModelFile.flags``, as in training
                collate = program.collate or default_collate
                program.loss(model, to_device(collate(dry_run_samples(program, recipe)), device))
        restore(program, model, self.file, self.rows[0], self.rounds, self._frozen_stride)
        return place_model(program, model, device).eval()

    def state_dict(self) -> dict[str, Any]:
        """Return tensors for ``load_state_dict``, or the arrays of a numpy model."""
        if not self.file.needs_program:
            return self._stored_arrays()
        try:
            return self._state_dict_by_program()
        except DataSetError as error:
            self.host.warn(
                "the file has all trained values, but lacks extra state or large frozen parameters"
                f" that only the program can make; load it with strict=False. {error}"
            )
            return self._stored_arrays()

    def save_pretrained(self, directory: Path) -> None:
        """Write a transformers or PEFT model into an empty directory, for ``from_pretrained``.

        Raises:
            CheckpointError: the model is of another kind, or trained values would be lost.
            DataSetError: the program fails, or its model differs from the job's.
        """
        if not self.file.is_torch:
            raise CheckpointError(
                f"a directory holds a transformers or PEFT model, but {self.spec.id} trains numpy "
                "arrays",
                hint="export a .safetensors or .npz file instead",
            )
        from greedw_p2p.compute.pytorch.export.pretrained import save_pretrained  # noqa: PLC0415

        def rebuild() -> Any:  # noqa: ANN401
            return self.program(seed=1).model(self.spec.seed + 1)

        program = self.program()
        self.check_vocabulary(program)
        save_pretrained(program, self.model(program), self.file, directory, rebuild)

    def external_parameters(self) -> dict[str, Any]:
        """Return the trained parameters that are not in the model, such as those of the loss."""
        inside = set(self.file.keys.values())
        outside = (t.name for t in self.file.tensors if t.is_trained and t.name not in inside)
        return self._stored_arrays({name: name for name in outside})

    def _stored_arrays(self, keys: dict[str, str] | None = None) -> dict[str, Any]:
        by_name = {tensor.name: tensor for tensor in self.file.tensors if tensor.is_stored}
        pairs = (self.file.keys if keys is None else keys).items()
        requested = {key: by_name[name] for key, name in pairs if name in by_name}
        if not self.file.is_torch:
            return {key: stored.in_row(self.rows[0]).copy() for key, stored in requested.items()}
        from greedw_p2p.compute.pytorch.export.saving import tensor_of  # noqa: PLC0415

        return {k: tensor_of(stored, self.rows[0], self.rounds) for k, stored in requested.items()}

    def _state_dict_by_program(self) -> dict[str, Any]:
        """Run the program to get the full ``state_dict``.

        Large frozen parameters that ``model()`` loads, and that therefore do not depend on the
        seed, are omitted.
        """
        from greedw_p2p.compute.pytorch.export.saving import matching_keys, signatures  # noqa: PLC0415

        missing = {t.name for t in self.file.tensors if not t.is_stored}
        keys = [key for key, name in self.file.keys.items() if name in missing]
        other_seed_signatures: dict[str, float] = {}
        if keys:
            program = self.program(seed=1)
            with program.wrap_errors("state_dict()"):
                other_seed_signatures = signatures(program.model(self.spec.seed + 1), keys)
        program = self.program()
        model = self.model(program)
        with program.wrap_errors("state_dict()"):
            state_dict: dict[str, Any] = dict(model.state_dict())
            pretrained_keys = matching_keys(model, other_seed_signatures)
        if not state_dict.keys() <= self.file.keys.keys():  # extra state may come from the data
            self.check_vocabulary(program)
        if pretrained_keys:
            self.host.warn(
                f"{len(pretrained_keys):,} frozen parameters that model() loads are left out; "
                "load the file"
                " with strict=False"
            )
        return {key: value for key, value in state_dict.items() if key not in pretrained_keys}
