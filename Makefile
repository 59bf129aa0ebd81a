# Every target sets itself up on a fresh machine: a virtual environment in .venv, the constrained install, then the job.

PYTHON ?= $(shell command -v python$$(cat .python-version) || echo python3)
VENV ?= .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
ifneq ($(wildcard $(VENV)/lib/python3*/site-packages/lightning_decgan/__init__.py),)
.PHONY: $(READY)  # `pip install .`, as the documents say, has put a copy in the place of this checkout
endif
# Python compiles the few modules that are imported. pip would compile all of them, which takes minutes.
INSTALL := $(BIN)/pip install --quiet --disable-pip-version-check --no-compile
# Packages that must stay out of the environment get folders in here, which go before it on Python's path.
OVERLAYS := .venv-overlays
# The oldest Lightning and one between.
OLD_LIGHTNINGS := lightning-2.1.0 pytorch_lightning-2.2.5
OLD_TORCH := 2.6.0
# The Python of Ubuntu 24.04. Later ones of 3.12 have mended faults that its users still meet.
OLD_PYTHON := 3.12.3
OLD_VENV := .venv-torch-$(OLD_TORCH)
# The two tiers. Workers take the files in order, so the short ones come last and even out the end.
QUICK := tests/core tests/unit lightning_decgan
REST := tests $(QUICK:%=--ignore=%) --ignore=tests/fidelity \
	--ignore=tests/versions/test_environments.py --ignore=tests/versions/test_hydra.py
PYTEST_PARALLEL := $(BIN)/python -m pytest --dist loadfile --no-loadscope-reorder
ON_OLD_TORCH := tests/versions/test_lightning.py tests/core/test_groups.py tests/core/test_local_backend.py \
	tests/cli/test_exit_codes.py tests/cli/test_topology.py::test_a_picture_tells_the_weights_and_the_rounds \
	tests/unit/test_own_networks.py::test_a_trial_leaves_a_scripted_block_in_training_mode \
	tests/unit/test_sharing_policy.py::test_the_weights_of_a_scripted_network_leave \
	tests/peers/test_collectives.py::test_collectives_are_those_of_torch_distributed \
	tests/distributed/test_joining.py::test_whoever_joins_ends_the_epoch_of_a_stream_with_the_others \
	tests/cli/test_export.py::test_an_exported_generator_draws_what_the_original_draws
ON_NEW_HYDRA := tests/versions/test_hydra.py tests/cli/test_parse.py \
	tests/cli/test_configs.py::test_what_cannot_be_used_is_said_in_one_line_that_names_the_place \
	tests/cli/test_sweeps.py::test_an_interrupted_search_finishes_its_jobs_and_repeats_none \
	tests/cli/test_takeover.py::test_the_workers_of_a_script_for_ddp_train_one_model_in_one_folder
# A forked worker need not import torch again, but forking is safe only on Linux.
START_METHOD := $(if $(filter Linux,$(shell uname)),fork,spawn)
SEEDS ?= 0 50
# One thread a worker: four workers on two cores would otherwise fight for them.
export OMP_NUM_THREADS ?= 1
# Without stored bytecode, each worker would compile torch, the package and its test again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: install install-old-torch demo test test-all test-rest test-fidelity test-old test-old-torch test-seeds
.PHONY: test-environments test-new-hydra coverage lint format reference docs wheel generator clean help

help:  ## what can be made
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:[^#]*## /\t/' | expand -t 20

$(READY): pyproject.toml constraints.txt .python-version
	$(PYTHON) -m venv $(VENV)
	$(INSTALL) -c constraints.txt pip
	$(INSTALL) -c constraints.txt -e ".[dev]"
	touch $@

$(OVERLAYS)/fidelity/.ready: constraints.txt | $(READY)  # a torchvision that does not fit torch breaks Lightning
	rm -rf $(@D)
	$(INSTALL) --no-deps --target $(@D) -c constraints.txt torch-fidelity torchvision lmdb
	touch $@

$(OVERLAYS)/environments/.ready: pyproject.toml constraints.txt | $(READY)  # virtualenv 20 asks for an older filelock
	rm -rf $(@D)
	$(INSTALL) --no-deps --target $(@D) -c constraints.txt --group environments
	touch $@

$(OVERLAYS)/new-hydra/.ready: pyproject.toml | $(READY)
	rm -rf $(@D)
	$(INSTALL) --no-deps --target $(@D) --group new-hydra
	touch $@

$(OVERLAYS)/%/.ready: | $(READY)  # before 2.3 Lightning imports pkg_resources, which newer setuptools lack
	$(INSTALL) --no-deps --upgrade --target $(@D) $(subst -,==,$*) setuptools==80.9.0
	touch $@

# conda-forge has a small CPU build. Without micromamba, pip takes the CUDA build of several GB.
$(OLD_VENV)/.ready: pyproject.toml constraints.txt
	rm -rf $(@D)
	if command -v micromamba; then \
		micromamba create --yes --quiet --prefix $(CURDIR)/$(@D) --channel conda-forge --no-pyc \
			python=$(OLD_PYTHON) pip "pytorch=$(OLD_TORCH)=cpu*"; \
	else python$(basename $(OLD_PYTHON)) -m venv $(@D); fi
	grep -vE '^(torch|sympy|triton|nvidia-.*)==' constraints.txt > $(@D)/constraints.txt
	$(@D)/bin/pip install --quiet --disable-pip-version-check --no-compile -c $(@D)/constraints.txt \
		torch==$(OLD_TORCH) -e ".[onnx]" pytest pytest-timeout greenlet
	touch $@

install: $(READY)  ## the environment alone

install-old-torch: $(OLD_VENV)/.ready

demo: $(READY)  ## four workers learn to draw digits, decentralized
	$(BIN)/decgan train experiment=digits_conditional strategy.start_method=$(START_METHOD)

generator: $(READY)  ## train the small generator that comes with the package anew, in half an hour
	rm -rf outputs/clothes
	$(BIN)/decgan train experiment=fashion_mnist_conditional callbacks=no_scores hydra.run.dir=outputs/clothes
	$(BIN)/decgan export outputs/clothes -o lightning_decgan/gan_trainer/runs/clothes.ckpt

test: $(READY)  ## the quick tests, to run before a commit
	$(PYTEST_PARALLEL) -n 2 $(QUICK)

test-all: test test-rest test-fidelity test-old test-old-torch test-environments test-new-hydra  ## every test, as CI runs them

test-rest: $(READY)  ## faults, launchers, commands, programs and stored files; a part of `make test-all`
	$(PYTEST_PARALLEL) -n 4 --durations 40 $(REST)

test-fidelity: $(OVERLAYS)/fidelity/.ready  ## what needs torch-fidelity and torchvision; a part of `make test-all`
	PYTHONPATH=$(CURDIR)/$(OVERLAYS)/fidelity:$(CURDIR) \
		$(BIN)/python -m pytest -p tests.torchvision_shim tests/fidelity

test-old: $(OLD_LIGHTNINGS:%=$(OVERLAYS)/%/.ready)  ## whole runs under older Lightnings; a part of `make test-all`
	for old in $(OLD_LIGHTNINGS); do \
		LIGHTNING=$$old PYTHONPATH=$(CURDIR)/$(OVERLAYS)/$$old:$(CURDIR) \
			$(BIN)/python -m pytest tests/versions/test_lightning.py || exit; \
	done

test-old-torch: $(OLD_VENV)/.ready  ## whole runs on the oldest torch; a part of `make test-all`
	$(OLD_VENV)/bin/python -m pytest $(ON_OLD_TORCH)

test-environments: $(OVERLAYS)/environments/.ready  ## the wheel under uv and virtualenv; a part of `make test-all`
	PYTHONPATH=$(CURDIR)/$(OVERLAYS)/environments:$(CURDIR) $(BIN)/python -m pytest tests/versions/test_environments.py

test-new-hydra: $(OVERLAYS)/new-hydra/.ready  ## commands, sweeps and a script under Hydra 1.4; a part of `make test-all`
	PYTHONPATH=$(CURDIR)/$(OVERLAYS)/new-hydra:$(CURDIR) $(BIN)/python -m pytest $(ON_NEW_HYDRA)

test-seeds: $(READY)  ## look for faults with seeds that the tests do not run: make test-seeds SEEDS="50 100"
	SEEDS="$(SEEDS)" $(PYTEST_PARALLEL) -n 2 --timeout 0 tests/peers/test_members.py tests/peers/test_routers.py \
		tests/distributed/test_records.py tests/distributed/test_stopped_jobs.py
	$(BIN)/python -m tests.simulation.storm $(SEEDS)
	$(BIN)/python -m tests.simulation.storm $(SEEDS) --devices 2 1 --groups
	$(BIN)/python -m tests.simulation.storm $(SEEDS) --crashes
	$(BIN)/python -m tests.simulation.composed $(SEEDS)

coverage: $(READY)  ## which lines the tests reach: all but those that only run in worker processes
	$(PYTEST_PARALLEL) -n 3 --cov=lightning_decgan --cov-report=term tests/unit tests/cli lightning_decgan

lint: $(READY)  ## ruff, mypy, import-linter
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports

format: $(READY)  ## let ruff mend what it can
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

reference: $(READY)  ## copy the signatures and docstrings into docs/reference/
	$(BIN)/python docs/make_reference.py

docs: $(READY)  ## build the documentation into site/ and check its links
	$(BIN)/zensical build --clean --strict
	@echo "Open site/index.html, or run: $(BIN)/zensical serve"

wheel: $(READY)  ## build sdist and wheel into dist/
	$(BIN)/python -m build --no-isolation

clean:  ## remove environments and outputs
	rm -rf $(VENV) $(OVERLAYS) $(OLD_VENV) dist build site outputs multirun
