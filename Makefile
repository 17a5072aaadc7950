# Every change must pass `make check`; run `make format` first.
# Uses the tools on PATH: activate the virtual environment, or set PYTHON=.venv/bin/python.

PYTHON ?= python3

# Otherwise each of hundreds of test processes would compile its modules again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: check docs format lint types imports test affected everything forget-passes fewer-collections determinism simulation mutants fuzz oldest newest pretrained projects paged tutorial services demo

check: lint types imports docs

format:
	$(PYTHON) -m ruff format .
	$(PYTHON) -m ruff check --fix .

lint:
	$(PYTHON) -m ruff format --check .
	$(PYTHON) -m ruff check .

types:
	$(PYTHON) -m mypy
	$(PYTHON) -m pyright --pythonpath "$$($(PYTHON) -c 'import sys; print(sys.executable)')"

imports:
	$(PYTHON) -c 'import sys; from importlinter.cli import lint_imports_command; sys.exit(lint_imports_command())'

docs:
	$(PYTHON) -m sphinx --quiet --fail-on-warning --keep-going docs build/docs

test:
	$(PYTHON) -m pytest

# The slow tests that .ci/run omits and that concern the paths changed since a commit.
SINCE ?= HEAD
affected:
	$(PYTHON) -m tests.affected '$(SINCE)'

# All tests, except those that have passed with the same source and environment. `make -k` continues
# after a failure. A missing browser, SSH server or Slurm fails a test instead of skipping it.
RESUMING_PYTEST = $(PYTHON) -m pytest -p tests.support.resumption
PARTS = part-quick part-scripts part-shell part-core part-other
everything: $(PARTS)
$(PARTS): export TESTS_NEED_BROWSER = 1
$(PARTS): export TESTS_NEED_SYSTEM = 1
.PHONY: $(PARTS)

part-quick:
	$(RESUMING_PYTEST)

SCRIPT_TESTS = $(addprefix tests/,scripts cli/scripts description compute/pytorch)
part-scripts:
	$(RESUMING_PYTEST) -m slow $(SCRIPT_TESTS)

part-shell:
	$(RESUMING_PYTEST) -m slow tests/shell

CORE_TESTS = $(addprefix tests/,cluster links plan reduction simulation wire)
part-core:
	$(RESUMING_PYTEST) -m slow $(CORE_TESTS)

part-other:
	$(RESUMING_PYTEST) -m slow $(addprefix --ignore ,$(SCRIPT_TESTS) tests/shell $(CORE_TESTS))

# Lets `make everything` and `make affected` start afresh. The durations stay.
forget-passes:
	$(PYTHON) -m tests.support.stored_results

# Full garbage collections take a quarter of the CPU time of a short process with PyTorch.
TEST_TARGETS = test affected $(PARTS) determinism fuzz pretrained paged
$(TEST_TARGETS): export PYTEST_FEWER_COLLECTIONS = 1
$(TEST_TARGETS): fewer-collections
fewer-collections:
	@$(PYTHON) -m tests.support.fewer_collections

# Tests of the code that must give equal results on every node. Run it with several values of
# PYTHONHASHSEED.
determinism:
	$(PYTHON) -m pytest -q tests/cluster/log tests/cluster/membership tests/cluster/node tests/links tests/plan

# Run before a release and after any protocol change. It needs over two hours of CPU time, which is
# too long for .ci/run. The mutants are planted bugs, and each must be found.
simulation: mutants
	$(PYTHON) -m greedw_cli simulate --seeds 0:10000
	$(PYTHON) -m greedw_cli simulate --seeds 0:500 --profile tie-breaker
	$(PYTHON) -m greedw_cli simulate --seeds 0:500 --profile deferred-repair
	$(PYTHON) -m greedw_cli simulate --seeds 0:500 --profile gpus
	$(PYTHON) -m greedw_cli simulate --seeds 0:500 --profile exclusions
	$(PYTHON) -m greedw_cli simulate --seeds 0:10000 --profile ranks
	$(PYTHON) -m greedw_cli simulate --seeds 0:3000 --profile pending
	$(PYTHON) -m greedw_cli simulate --seeds 0:3000 --profile whole-runs
	$(PYTHON) -m greedw_cli simulate --seeds 0:500 --profile devices
	$(PYTHON) -m greedw_cli simulate --seeds 0:60 --profile fleet
	$(PYTHON) -m greedw_cli simulate --seeds 0:60 --profile texts

mutants:
	$(PYTHON) -m greedw_cli simulate --mutants

# A million mutated frames, 400,000 out-of-order messages, and ten minutes for each parser of files.
fuzz:
	GREEDW_FUZZ=20 $(PYTHON) -m pytest tests/wire/test_mutated_frames.py tests/cluster/node/test_message_fuzzing.py
	for name in declarations ignore-files edges; do \
		$(PYTHON) -m tests.limits.fuzzers $$name --seconds 600 --first $$(date +%s) || exit; done

# The oldest releases that docs/scripts.md names. The download is too large for .ci/run. The test
# device needs a newer PyTorch. The other pins work with these releases, and Triton imports setuptools.
oldest:
	$(PYTHON) -m uv run --isolated --no-project --python 3.11 --with-editable '.[test]' --with torch==2.6.0 \
		--with transformers==4.57.1 --with lightning==2.4.0 --with pytorch-lightning==2.4.0 \
		--with accelerate==1.16.0 --with peft==0.18.1 --with sentence-transformers==5.7.0 \
		--with trl==1.20.0 --with lmdb --with setuptools \
		python -m pytest -m "not device" $(SCRIPT_TESTS) tests/ranks

# The newest releases of PyTorch and of the frameworks, which may be newer than the pins of .ci/run.
newest:
	$(PYTHON) -m uv run --isolated --no-project --upgrade --with-editable '.[test]' --with torch \
		$(addprefix --with ,$(shell sed -n 's/==.*//p' tests/frameworks.txt)) \
		python -m pytest -m "slow or not slow" $(SCRIPT_TESTS) tests/ranks

# Half precision on the test device, and regrouped texts, with pretrained models that it downloads.
pretrained:
	$(PYTHON) -m pytest -s tests/scripts/pretrained_devices.py tests/scripts/pretrained_texts.py

# Public projects on two daemons; PROJECT=trl selects one. It installs them into build/projects, and
# rewrites their rows in docs/projects.md. Two run at once, because their steps mostly sleep.
PROJECT =
projects:
	$(PYTHON) -m pytest -v -n 2 --dist worksteal tests/projects/public_projects.py -k '$(PROJECT)'

paged:
	$(PYTHON) -m pytest tests/scripts/paged_optimizers.py

tutorial:
	$(PYTHON) -m pytest -s tests/shell/bare_machines.py

services:
	$(PYTHON) -m pytest -s tests/shell/user_services.py

demo:
	$(PYTHON) -m greedw_cli demo
