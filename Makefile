# Every target sets itself up on a fresh machine: a virtual environment in .venv, the constrained install, then the job.

PYTHON ?= python3
VENV ?= .venv
BIN := $(VENV)/bin
READY := $(VENV)/.ready
ifneq ($(wildcard $(VENV)/lib/python3*/site-packages/lightning_decgan/__init__.py),)
.PHONY: $(READY)  # `pip install .`, as the documents say, has put a copy in the place of this checkout
endif
# torchvision, which torch-fidelity needs, breaks what it does not fit: it gets an environment of its own.
FIDELITY_VENV ?= .venv-fidelity
FIDELITY_READY := $(FIDELITY_VENV)/.ready
# The oldest Lightning and one between. Each gets a folder that goes before the environment on Python's path.
OLD_LIGHTNINGS := lightning-2.1.0 pytorch_lightning-2.2.5
# One thread a worker: four workers on two cores would otherwise fight for them.
export OMP_NUM_THREADS ?= 1
# Without stored bytecode, each worker would compile the package and its test again.
unexport PYTHONDONTWRITEBYTECODE

.PHONY: demo test test-all test-slow test-fidelity test-old coverage lint format docs wheel generator clean help

help:  ## what can be made
	@grep -hE '^[a-z-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:[^#]*## /\t/' | expand -t 16

$(READY): pyproject.toml constraints.txt
	$(PYTHON) -m venv $(VENV)
	$(BIN)/pip install --quiet --disable-pip-version-check -c constraints.txt -e ".[dev]"
	touch $@

$(FIDELITY_READY): pyproject.toml constraints.txt
	$(PYTHON) -m venv $(FIDELITY_VENV)
	$(FIDELITY_VENV)/bin/pip install --quiet --disable-pip-version-check -c constraints.txt -e ".[fidelity,lsun]" pytest pytest-timeout
	touch $@

.venv-old/%/.ready: | $(READY)  # before 2.3 Lightning imports pkg_resources, which newer setuptools lack
	$(BIN)/pip install --quiet --disable-pip-version-check --no-deps --upgrade --target $(@D) $(subst -,==,$*) setuptools==80.9.0
	touch $@

demo: $(READY)  ## four workers learn to draw digits, decentralized
	$(BIN)/decgan train experiment=digits

generator: $(READY)  ## train the small generator that comes with the package anew, in half an hour
	rm -rf outputs/clothes
	$(BIN)/decgan train experiment=fashion_mnist_conditional callbacks=no_scores hydra.run.dir=outputs/clothes
	$(BIN)/decgan export outputs/clothes -o lightning_decgan/cli/clothes.ckpt

test: $(READY)  ## the tests, in about eight minutes on two slow cores
	$(BIN)/python -m pytest -n 2 --dist loadfile -m "not slow"

test-all: test-old test-slow test-fidelity  ## all that `make test` leaves out

test-slow: $(READY)  ## what takes long: faults, launchers, recipes, the wheel; a part of `make test-all`
	$(BIN)/python -m pytest -n 3 --dist loadfile -m slow

test-fidelity: $(FIDELITY_READY)  ## what needs torch-fidelity and torchvision; a part of `make test-all`
	$(FIDELITY_VENV)/bin/python -m pytest -p tests.torchvision_shim tests/fidelity tests/unit/test_torchvision_files.py

test-old: $(OLD_LIGHTNINGS:%=.venv-old/%/.ready)  ## whole runs under older Lightnings; a part of `make test-all`
	for old in $(OLD_LIGHTNINGS); do \
		LIGHTNING=$$old PYTHONPATH=$(CURDIR)/.venv-old/$$old:$(CURDIR) $(BIN)/python -m pytest tests/versions/test_lightning.py || exit; \
	done

coverage: $(READY)  ## which lines the tests reach: all but those that only run in worker processes
	$(BIN)/python -m pytest -n 3 --dist loadfile --cov=lightning_decgan --cov-report=term tests/unit tests/cli lightning_decgan

lint: $(READY)  ## ruff, mypy, import-linter
	$(BIN)/ruff check .
	$(BIN)/ruff format --check .
	$(BIN)/mypy
	$(BIN)/lint-imports

format: $(READY)  ## let ruff mend what it can
	$(BIN)/ruff check --fix .
	$(BIN)/ruff format .

docs: $(READY)  ## build the documentation into site/ and check its links
	$(BIN)/pip install --quiet --disable-pip-version-check -c constraints.txt -e ".[docs]"
	$(BIN)/zensical build --clean --strict
	@echo "Open site/index.html, or run: $(BIN)/zensical serve"

wheel: $(READY)  ## build sdist and wheel into dist/
	$(BIN)/python -m build --no-isolation

clean:  ## remove environments and outputs
	rm -rf $(VENV) $(FIDELITY_VENV) .venv-old dist build site outputs multirun
