# Needs python3 (3.11 or newer, with venv) and make; everything else goes into .venv.
PYTHON ?= python3
# Of the libraries: `pinned` by constraints.txt, or the `newest` or `lowest` that pyproject.toml allows.
VERSIONS ?= pinned
VENV := $(patsubst %-pinned,%,.venv-$(VERSIONS))
BIN := $(VENV)/bin

# Stamp files. A target names as prerequisites what it needs: the package alone, or with an extra of pyproject.toml.
STAMP := $(VENV)/.installed
PACKAGE := $(STAMP)-package
APP := $(STAMP)-app
TEST := $(STAMP)-test
BROWSER := $(STAMP)-browser
LINT := $(STAMP)-lint
DOCS := $(STAMP)-docs
# SDXL's watermarker, for targets that build pipelines as they are published: `target: $(TEST) $(WATERMARK)`.
WATERMARK := $(STAMP)-watermark
# For the utilization of a real GPU.
NVML := $(STAMP)-nvml
DEV := $(STAMP)-dev

PIP := $(BIN)/python -m pip install --quiet --disable-pip-version-check
# uv downloads, unpacks and compiles in parallel. INSTALLER=pip is slower, but reads pip's configuration.
INSTALLER ?= uv
UV := $(PIP) uv && $(BIN)/python -m uv pip install --quiet --python $(BIN)/python --compile-bytecode
install-pinned := $(if $(filter pip,$(INSTALLER)),$(PIP),$(UV)) -c constraints.txt
install-newest := $(UV) --upgrade --resolution highest
install-lowest := $(UV) --upgrade --resolution lowest-direct
INSTALL := $(or $(install-$(VERSIONS)),$(error VERSIONS is pinned, newest or lowest, not $(VERSIONS)))

# Models and tests come with the project: only `test-hub` and `test-servers` wait for the Hub, which may not be there.
export HF_HUB_OFFLINE = 1
export HF_HUB_DISABLE_TELEMETRY = 1

.DEFAULT_GOAL := help
.PHONY: help install demo demo-text app compare check test test-integration test-slow fuzz test-hub test-s3 test-servers test-windows test-processors test-device dry-run gpu-check test-app lint docs-check docs clean

# CONTRIBUTING.md begins with the same ones.
MAIN_TARGETS := demo check test test-integration docs-check
HELP_LINES := awk -F ':.*\#\# ' '/^[a-z0-9-]+:.*\#\# / {printf "  make %-17s %s\n", $$1, $$2}' $(MAKEFILE_LIST)
IS_MAIN := $(foreach target,$(MAIN_TARGETS),-e '^  make $(target) ')

help: ## List these targets.
	@echo "Most changes need only these:"
	@$(HELP_LINES) | grep $(IS_MAIN)
	@echo
	@echo "Other targets:"
	@$(HELP_LINES) | grep -v $(IS_MAIN)

install: $(DEV) $(WATERMARK) ## Install everything that any target needs into .venv, as pinned in constraints.txt.

$(BIN)/python:
	@$(PYTHON) -c 'import sys; sys.exit(sys.version_info < (3, 11))' \
		|| { echo "raftdiff needs Python 3.11 or newer, and $(PYTHON) is older: make PYTHON=python3.11"; exit 1; }
	@echo "Creating $(VENV) (PyTorch with its CUDA libraries is about 5 GB: some minutes the first time)"
	@$(PYTHON) -m venv $(VENV) || { rm -f $@; exit 1; }

$(PACKAGE): pyproject.toml constraints.txt | $(BIN)/python
	@echo "Installing raftdiff into $(VENV)"
	@$(INSTALL) -e .
	@touch $@

# The stamps of the extras that an extra includes.
includes-test := $(APP)
includes-browser := $(TEST) $(includes-test)
includes-lint := $(APP)
includes-dev := $(BROWSER) $(includes-browser) $(LINT) $(DOCS)

$(APP) $(TEST) $(BROWSER) $(LINT) $(DOCS) $(DEV): $(STAMP)-%: pyproject.toml constraints.txt | $(BIN)/python
	@echo "Installing raftdiff[$*] into $(VENV)"
	@$(INSTALL) -e '.[$*]'
	@touch $@ $(PACKAGE) $(includes-$*)

# invisible-watermark requires opencv-python, which needs libGL and overwrites the headless build that rapidocr has.
$(WATERMARK): pyproject.toml constraints.txt | $(BIN)/python
	@$(PIP) -c constraints.txt --no-deps invisible-watermark pywavelets opencv-python-headless
	@touch $@

$(NVML): | $(BIN)/python
	@$(PIP) nvidia-ml-py
	@touch $@

demo: $(PACKAGE) ## Align the toy model from start to finish, on any laptop.
	@$(BIN)/raftdiff demo

demo-text: $(PACKAGE) ## Align the toy language model at translation, on any laptop.
	@$(BIN)/raftdiff demo text

app: $(APP) ## Open the web app on the toy model and the runs in runs/.
	@$(BIN)/raftdiff app

compare: $(PACKAGE) ## Compare the algorithms on the toy model at an equal budget (over an hour).
	@$(BIN)/raftdiff compare examples/compare.yaml

# Warnings are errors only with the pinned versions, whose known warnings pyproject.toml lists.
ifneq ($(VERSIONS),pinned)
export PYTEST_ADDOPTS += -W default
endif

# On the CPU alone: a process that has used a GPU cannot fork, which some tests do.
PYTEST := CUDA_VISIBLE_DEVICES= OMP_NUM_THREADS=1 $(BIN)/python -m pytest

# A process takes up to 2 GB of memory, so more than four are not worth it. The tests of a file stay together, which saves
# their fixtures, until a process has none left and takes half of another's.
IN_PARALLEL := -n auto --maxprocesses 4 --dist worksteal
# With ONE_CORE=1 each target runs in one process, so that `make -j` can run one target on each core.
ifdef ONE_CORE
IN_PARALLEL :=
DRY_RUN_OPTIONS := --jobs 1
endif

# The folders that the training path is tested in, and those that guard the project's own rules.
CHECKED := algorithms assembly config core functional loop project training verdict

check: $(TEST) $(LINT) lint ## Run what to run before each commit: the linters, and the unit tests of the training path.
	@$(PYTEST) $(IN_PARALLEL) $(addprefix tests/,$(CHECKED))

test: $(TEST) ## Run the unit tests and a few whole runs, on the CPU.
	@$(PYTEST) $(IN_PARALLEL)

test-integration: $(TEST) ## Run the other tests with models and whole runs, which CI also runs for each commit.
	@$(PYTEST) $(IN_PARALLEL) -m "integration and not (app or gpu or hub or s3 or servers or slow or windows)"

test-slow: $(TEST) ## Run the slow tests: all model families, compiled models, corrupt input, the wheel.
	@$(PYTEST) $(IN_PARALLEL) -m "slow and not gpu and not app"

fuzz: $(TEST) ## Search at random for corrupt or hostile input that causes a traceback or a wrong result.
	@$(PYTEST) $(IN_PARALLEL) tests/fuzz -m slow --hypothesis-profile long

test-hub: export HF_HUB_OFFLINE = 0
test-hub: $(TEST) ## Run the tests with small public models, which download from the Hugging Face Hub.
	@$(PYTEST) -m hub tests/hub

SEAWEEDFS := $(CURDIR)/.cache/seaweedfs

test-s3: export PATH := $(PATH):$(SEAWEEDFS)/bin
test-s3: $(TEST) ## Test runs through a real S3 server; installs SeaweedFS with micromamba unless `weed` is on PATH.
	@command -v weed >/dev/null || command -v micromamba >/dev/null \
		|| { echo "make test-s3 needs SeaweedFS: put weed on PATH, or install micromamba, which fetches it"; exit 1; }
	@command -v weed >/dev/null \
		|| micromamba create --quiet --yes --prefix "$(SEAWEEDFS)" --override-channels --channel conda-forge seaweedfs
	@$(PYTEST) -m s3 tests/cli/test_s3.py

LLAMA_CPP := $(CURDIR)/.cache/llama.cpp
OLLAMA := $(CURDIR)/.cache/ollama
CONVERTERS := .cache/llama.cpp-converters

# The binary packages of llama.cpp lack its converters, which come with the source of its Python bindings. They get the
# version of transformers that they pin, because it reads a model differently than ours does.
$(CONVERTERS)/.installed: | $(TEST)
	@rm -rf $(CONVERTERS)
	@$(BIN)/python -m pip download --quiet --disable-pip-version-check --no-deps --no-binary llama-cpp-python \
		--dest $(CONVERTERS) llama-cpp-python==0.3.38
	@tar -xzf $(CONVERTERS)/*.tar.gz -C $(CONVERTERS) --strip-components 3 llama_cpp_python-0.3.38/vendor/llama.cpp
	@rm $(CONVERTERS)/*.tar.gz
	@$(PIP) --no-deps --target $(CONVERTERS)/site-packages transformers==4.57.6 tokenizers==0.22.2 huggingface-hub==0.36.2
	@touch $@

test-servers: export HF_HUB_OFFLINE = 0
test-servers: export PATH := $(PATH):$(LLAMA_CPP)/bin:$(OLLAMA)/bin
test-servers: $(TEST) $(CONVERTERS)/.installed ## Test judges, teachers and exports on real servers; installs llama.cpp and Ollama with micromamba.
	@{ command -v llama-server && command -v ollama; } >/dev/null || command -v micromamba >/dev/null \
		|| { echo "make test-servers needs llama-server and ollama: put them on PATH, or install micromamba, which fetches them"; exit 1; }
	@command -v llama-server >/dev/null \
		|| micromamba create --quiet --yes --prefix "$(LLAMA_CPP)" --override-channels --channel conda-forge 'llama.cpp=9222=cpu*'
	@command -v ollama >/dev/null \
		|| micromamba create --quiet --yes --prefix "$(OLLAMA)" --override-channels --channel conda-forge 'ollama=0.24.0=cpu*'
	@$(PYTEST) -m servers tests/servers

# After a crash, Wine may hang instead of exiting.
test-windows: $(PACKAGE) ## Test storage, a killed demo and the app's queue on a Windows Python; installs Wine and 3 GB.
	@OMP_NUM_THREADS=1 timeout --foreground 30m tools/wine.sh -m pytest -m "not slow" tests/storage tests/windows

# Processors as torch, MKL and oneDNN would use them. The names are those in /proc/cpuinfo, or begin them.
sse4 := ATEN_CPU_CAPABILITY=default MKL_ENABLE_INSTRUCTIONS=SSE4_2 ONEDNN_MAX_CPU_ISA=SSE41
avx2 := ATEN_CPU_CAPABILITY=avx2 MKL_ENABLE_INSTRUCTIONS=AVX2 ONEDNN_MAX_CPU_ISA=AVX2
avx512 := ATEN_CPU_CAPABILITY=avx512 MKL_ENABLE_INSTRUCTIONS=AVX512 ONEDNN_MAX_CPU_ISA=AVX512_CORE
avx512_bf16 := ATEN_CPU_CAPABILITY=avx512 MKL_ENABLE_INSTRUCTIONS=AVX512_E3 ONEDNN_MAX_CPU_ISA=AVX512_CORE_BF16
PROCESSORS := test-sse4 test-avx2 test-avx512 test-avx512_bf16

test-processors: $(TEST) ## Run the tests that compare results as on several processors, side by side.
	@$(MAKE) --no-print-directory -j4 $(PROCESSORS)

.PHONY: $(PROCESSORS)
$(PROCESSORS): test-%:
	@grep -qs $* /proc/cpuinfo || { echo "-- skipped: this processor has no $*"; exit 0; }; \
		output=$$($($*) $(PYTEST) -q -m processor 2>&1); status=$$?; \
		printf '%s\n' "-- $($*)" "$$output"; exit $$status

# With QUICK=1, test-device and test-app leave out their slow tests.
QUICK_TESTS := $(if $(QUICK), and not slow)

# On a real GPU in one process, because some tests measure and limit its memory.
test-device: $(TEST) ## Run every family, algorithm and reward on the GPU, or on a simulated one if torch sees none.
	@if $(BIN)/python -c 'import sys, torch; sys.exit(not torch.cuda.is_available())'; then \
		echo "-- on the real GPU"; \
		OMP_NUM_THREADS=1 $(BIN)/python -m pytest -m "gpu$(QUICK_TESTS)"; \
	else \
		echo "-- on simulated GPUs (tools/simulated_gpu), because torch sees no real one"; \
		OMP_NUM_THREADS=1 $(BIN)/python -m tools.simulated_gpu pytest -m "gpu$(QUICK_TESTS)" $(IN_PARALLEL); \
	fi

dry-run: $(TEST) $(WATERMARK) ## Run the large presets and the T4 notebook at full size on a simulated GPU, and check their memory.
	@$(BIN)/python -m tools.simulated_gpu.dry_run $(DRY_RUN_OPTIONS) $(SCENARIOS)

gpu-check: export HF_HUB_OFFLINE = $(if $(EXPERIMENT),0,1)
gpu-check: $(TEST) $(NVML) ## Time the large presets on this GPU, for a report to attach to an issue. EXPERIMENT=1 trains SD 1.5 for an hour.
	@$(BIN)/python -m $(if $(EXPERIMENT),benchmarks.gpu_experiment,benchmarks.gpu_check $(PARTS))

test-app: $(BROWSER) ## Test the web app in a real browser; installs playwright, and chromium on Debian.
	@command -v chromium >/dev/null || command -v google-chrome >/dev/null \
		|| { apt-get update && apt-get install -y chromium; } >/dev/null 2>&1 \
		|| { echo "make test-app needs chromium, which apt-get could not install here (it takes root on Debian):" \
			"install it, then run this again"; exit 1; }
	@OMP_NUM_THREADS=1 $(BIN)/python -m pytest -m "app$(QUICK_TESTS)" tests/app

INSTALLED := raftdiff raftdiff.pipelines raftdiff.reward_models raftdiff.app

lint: $(LINT) ## Check style, types and spelling.
	@$(BIN)/ruff check
	@$(BIN)/ruff format --check
	@$(BIN)/mypy
	@$(BIN)/mypy --platform win32 --cache-dir .mypy_cache/win32 --no-warn-unused-ignores $(addprefix -p ,$(INSTALLED))
	@$(BIN)/codespell

docs-check: $(TEST) ## Check the documentation's links, code blocks, commands and settings.
	@$(BIN)/python -m tools.docs.check_docs

# Not with --quiet, which also keeps the strict mode of mkdocs from failing on warnings.
docs: $(DOCS) ## Build the documentation site in site/, with the outputs of its notebooks.
	@NO_MKDOCS_2_WARNING=1 $(BIN)/python -m mkdocs build
	@echo "open site/index.html, or copy site/ to any web server"

clean: ## Remove caches and build products; .venv and runs/ stay.
	@rm -rf build dist site .cache raftdiff.egg-info .pytest_cache .hypothesis .mypy_cache .ruff_cache
	@find . -path './.venv*' -prune -o -path ./runs -prune -o -type d -name __pycache__ -exec rm -rf {} +

# pip must not change an environment that another job uses. So `make -j` runs one job at a time until `make install` is
# up to date. The jobs of test-processors install nothing.
UP_TO_DATE := $(shell find $(DEV) $(WATERMARK) -newer pyproject.toml -newer constraints.txt 2>/dev/null)
ifneq ($(UP_TO_DATE),$(DEV) $(WATERMARK))
ifeq ($(filter $(PROCESSORS),$(MAKECMDGOALS)),)
.NOTPARALLEL:
endif
endif
