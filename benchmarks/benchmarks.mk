# The recipes that run the benchmarks and install the systems they compare Segue with. The main Makefile includes this file.
BENCHMARKS := $(filter-out __init__,$(basename $(notdir $(wildcard benchmarks/*.py))))

.venv-vllm-router/.installed:
	@echo "installing vllm-router into $(@D)"
	@$(CREATE_VENV) --clear $(@D)
	@$(@D)/bin/python -m pip install vllm-router==0.1.17
	@$(MARK_INSTALLED)

# LMCache runs inside vLLM, so this environment also sees vLLM's packages, without changing them.
.venv-vllm-lmcache/.installed: benchmarks/support/vllm-lmcache.lock | $(VLLM_CPU)
	@echo "installing LMCache for vLLM into $(@D)"
	@$(CREATE_VENV) --clear $(@D)
	@$(@D)/bin/python -m pip install --no-deps --requirement $<
	@"$(or $(SEGUE_TEST_VLLM_PYTHON),.venv-vllm-cpu/bin/python)" -c 'import site; print(*site.getsitepackages(), sep="\n")' \
		> $$(echo $(@D)/lib/python*/site-packages)/vllm.pth
	@$(MARK_INSTALLED)

.venv-lmcache/.installed: benchmarks/support/lmcache.lock
	@echo "installing LMCache into $(@D)"
	@$(CREATE_VENV) --clear --torch $< $(@D)
	@$(@D)/bin/python -m pip install $$(grep '^torch==' $<)
	@$(@D)/bin/python -m pip install --no-deps --requirement $<
	@$(MARK_INSTALLED)

.venv-dynamo/.installed: benchmarks/support/dynamo.lock
	@echo "installing Dynamo into $(@D)"
	@$(CREATE_VENV) --clear $(@D)
	@$(@D)/bin/python -m pip install --no-deps --requirement $<
	@$(MARK_INSTALLED)

# What each benchmark compares Segue with. `engines` installs llama.cpp itself, from conda-forge.
PEERS_headline := $(VLLM_CPU) .venv-vllm-router/.installed .venv-vllm-lmcache/.installed
PEERS_agent_overhead := .venv-dynamo/.installed
PEERS_engines := $(VLLM_CPU)
PEERS_gpu_parity := $(PAPER_GPU)
PEERS_kv_data_path := $(VLLM_CPU) $(if $(filter --no-lmcache,$(ARGS)),,.venv-lmcache/.installed)
PEERS_vllm_engine := $(VLLM_CPU)
BENCH_NAMES := $(or $(NAME),headline engines)
UNKNOWN_BENCHMARKS := $(filter-out $(BENCHMARKS),$(BENCH_NAMES))

.PHONY: bench
bench: $(if $(UNKNOWN_BENCHMARKS),,setup $(foreach name,$(BENCH_NAMES),$(PEERS_$(name))))  ## Compare Segue with vLLM and llama.cpp (about 35 minutes), or run one benchmark (NAME=...).
	@$(if $(UNKNOWN_BENCHMARKS),echo "There is no benchmark named $(UNKNOWN_BENCHMARKS). Set NAME to one of: $(BENCHMARKS)" >&2; exit 1)
	@for name in $(BENCH_NAMES); do $(BIN)/python -m benchmarks.$$name $(ARGS) || exit; done
