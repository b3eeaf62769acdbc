# Needs python3 (3.11 or newer, with venv) and make; everything else goes into .venv.
PYTHON ?= python3
# Of the libraries: `pinned` by constraints.txt, or the `newest` or `lowest` that pyproject.toml allows.
VERSIONS ?= pinned
VENV := $(patsubst %-pinned,%,.venv-$(VERSIONS))
BIN := $(VENV)/bin
INSTALLED := $(VENV)/.installed

PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check
UV := $(PIP) uv && $(BIN)/uv pip install --quiet --python $(BIN)/python --upgrade --compile-bytecode
install-pinned := $(PIP) -c constraints.txt
install-newest := $(UV) --resolution highest
install-lowest := $(UV) --resolution lowest-direct
INSTALL := $(or $(install-$(VERSIONS)),$(error VERSIONS is pinned, newest or lowest, not $(VERSIONS)))

# Models and tests come with the project: but for `test-hub`, nothing here waits for a network that may not be there.
export HF_HUB_OFFLINE = 1
export HF_HUB_DISABLE_TELEMETRY = 1

.DEFAULT_GOAL := help
.PHONY: help install demo demo-text app compare claims test test-slow test-hub test-processors test-device gpu-check test-app lint docs-check docs clean

help: ## List these targets.
	@awk -F ':.*## ' '/^[a-z-]+:.*## / {printf "make %-15s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

install: .venv ## Create .venv and install raftdiff into it, with the pinned versions of constraints.txt.

.PHONY: .venv
.venv: $(INSTALLED)

$(INSTALLED): pyproject.toml constraints.txt
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
		|| { echo "raftdiff needs Python 3.11 or newer, and $(PYTHON) is older: make PYTHON=python3.11"; exit 1; }
	@echo "Installing raftdiff into $(VENV) (PyTorch with its CUDA libraries is about 5 GB: some minutes the first time)"
	@$(PYTHON) -m venv $(VENV)
	@$(INSTALL) -e '.[dev]'
	@touch $@

demo: .venv ## Align the embedded model from start to finish, on any laptop.
	@$(BIN)/raftdiff demo

demo-text: .venv ## Align the embedded language model at translation, on any laptop.
	@$(BIN)/raftdiff demo text

app: .venv ## Open the web app on the embedded model and the runs in runs/.
	@$(BIN)/raftdiff app

compare: .venv ## Compare the algorithms on the embedded model at an equal budget (over an hour).
	@$(BIN)/raftdiff compare examples/compare.yaml

claims: .venv ## Check the papers' claims on the embedded model (hours on 2 cores; can be interrupted and continued).
	@$(BIN)/python -m benchmarks.claims

# On the CPU alone: a process that has used a GPU cannot fork, which some tests do.
PYTEST := CUDA_VISIBLE_DEVICES= OMP_NUM_THREADS=1 $(BIN)/python -m pytest

# A process takes up to 2 GB of memory, so more than four are not worth it. The tests of a file stay together, which saves
# their fixtures, until a process has none left and takes half of another's.
IN_PARALLEL := -n auto --maxprocesses 4 --dist worksteal

test: .venv ## Run the tests, on the CPU.
	@$(PYTEST) $(IN_PARALLEL)

test-slow: .venv ## Run the slow tests: all model families, compiled models, damaged input, the wheel.
	@$(PYTEST) $(IN_PARALLEL) -m slow

test-hub: export HF_HUB_OFFLINE = 0
test-hub: .venv ## Run the tests with small public models, which download from the Hugging Face Hub.
	@$(PYTEST) -m hub tests/hub

# Processors as torch, MKL and oneDNN would use them. The names are those in /proc/cpuinfo, or begin them.
sse4 := ATEN_CPU_CAPABILITY=default MKL_ENABLE_INSTRUCTIONS=SSE4_2 ONEDNN_MAX_CPU_ISA=SSE41
avx2 := ATEN_CPU_CAPABILITY=avx2 MKL_ENABLE_INSTRUCTIONS=AVX2 ONEDNN_MAX_CPU_ISA=AVX2
avx512 := ATEN_CPU_CAPABILITY=avx512 MKL_ENABLE_INSTRUCTIONS=AVX512 ONEDNN_MAX_CPU_ISA=AVX512_CORE
avx512_bf16 := ATEN_CPU_CAPABILITY=avx512 MKL_ENABLE_INSTRUCTIONS=AVX512_E3 ONEDNN_MAX_CPU_ISA=AVX512_CORE_BF16
PROCESSORS := test-sse4 test-avx2 test-avx512 test-avx512_bf16

test-processors: .venv ## Run the tests that compare results as on several processors, side by side.
	@$(MAKE) --no-print-directory -j4 $(PROCESSORS)

.PHONY: $(PROCESSORS)
$(PROCESSORS): test-%:
	@grep -qs $* /proc/cpuinfo || { echo "-- skipped: this processor has no $*"; exit 0; }; \
		output=$$($($*) $(PYTEST) -q -m processor 2>&1); status=$$?; \
		printf '%s\n' "-- $($*)" "$$output"; exit $$status

test-device: .venv ## Run every family, algorithm and scorer on the GPU; skipped where torch sees none.
	@OMP_NUM_THREADS=1 $(BIN)/python -m pytest -m gpu

gpu-check: .venv ## Check correctness and speed on the GPU, beside the bare libraries, in under 8 minutes.
	@$(BIN)/python -m benchmarks.gpu_check

test-app: .venv ## Test the web app in a real browser; installs playwright, and chromium on Debian.
	@command -v chromium >/dev/null || command -v google-chrome >/dev/null \
		|| { apt-get update && apt-get install -y chromium; } >/dev/null 2>&1 \
		|| { echo "make test-app needs chromium, which apt-get could not install here (it takes root on Debian):" \
			"install it, then run this again"; exit 1; }
	@$(INSTALL) -e '.[dev,browser]'
	@touch $(INSTALLED)
	@OMP_NUM_THREADS=1 $(BIN)/python -m pytest -m app tests/app

lint: .venv ## Check style, types and spelling.
	@$(BIN)/ruff check
	@$(BIN)/ruff format --check
	@$(BIN)/mypy
	@$(BIN)/codespell

docs-check: .venv ## Check the documentation's links, code blocks, commands and settings.
	@$(BIN)/python docs/check_docs.py

docs: .venv ## Build the documentation site in site/, with the outputs of its notebooks.
	@NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build --quiet
	@echo "open site/index.html, or copy site/ to any web server"

clean: ## Remove caches and build products; .venv and runs/ stay.
	@rm -rf build dist site .cache raftdiff.egg-info .pytest_cache .mypy_cache .ruff_cache
	@find . -path './.venv*' -prune -o -path ./runs -prune -o -type d -name __pycache__ -exec rm -rf {} +
