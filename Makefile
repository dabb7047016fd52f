# `make help` lists the targets. Caches live outside of the clone and are only an optimisation.
SHELL := /bin/bash
.SHELLFLAGS := -euo pipefail -c
CACHE := $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/cairn
export CARGO_TARGET_DIR := $(abspath $(or $(CARGO_TARGET_DIR),$(CACHE)/target))
# Checkouts share only their dependencies there. clippy replaces the wrapper, but starts again when its folder changes.
export RUSTC_WORKSPACE_WRAPPER := $(CURDIR)/.ci/rustc
export CLIPPY_CONF_DIR := $(CURDIR)

# What `make release` builds for, amd64 or arm64. Another architecture than the machine's is cross-compiled.
NATIVE := $(subst x86_64,amd64,$(subst aarch64,arm64,$(shell uname -m)))
RELEASE_ARCH := $(NATIVE)
CPU_amd64 := x86_64
CPU_arm64 := aarch64
ifneq ($(RELEASE_ARCH),$(NATIVE))
CPU := $(or $(CPU_$(RELEASE_ARCH)),$(error RELEASE_ARCH is amd64 or arm64, not $(RELEASE_ARCH)))
RUST_TARGET := $(CPU)-unknown-linux-gnu
export CROSS_COMPILE := $(CPU)-linux-gnu-
export CARGO_TARGET_$(shell tr a-z- A-Z_ <<< $(RUST_TARGET))_LINKER := $(CROSS_COMPILE)gcc
CROSS_NEEDS := cross=$(CPU)
CROSS_FLAGS := --target $(RUST_TARGET)
CROSS_SUFFIX := -$(RELEASE_ARCH)
endif

# RocksDB takes most of a first build. It is compiled once, for all profiles, and again when its version changes.
ROCKSDB := $(CACHE)/rocksdb-$(shell sed -n '/^name = "librocksdb-sys"/{n;s/.*"\(.*\)"/\1/p;}' Cargo.lock)$(CROSS_SUFFIX)
export ROCKSDB_LIB_DIR := $(ROCKSDB)
export ROCKSDB_STATIC := 1

# Pinned, built from the package registry once for each machine.
CARGO_DENY := $(CACHE)/tools/cargo-deny-0.20.2/bin/cargo-deny

# A unit of RocksDB, or a large crate, takes 2 GB to compile. Many machines have more cores than that allows.
# 1 GB stays free for what runs beside the compiler, such as the Go stage of the Dockerfile.
export CARGO_BUILD_JOBS ?= $(shell [ ! -e /proc/meminfo ] || awk -v cores=$$(nproc) '/^MemTotal/ { n = int(($$2 - 1000000) / 1900000); print (n < 1 ? 1 : n < cores ? n : cores) }' /proc/meminfo)

# What tests and lints are built with: the same packages and features each time, or cargo compiles dependencies again.
export CARGO_FLAGS := --locked --workspace --all-features
PROGRAMS := $(CARGO_TARGET_DIR)/debug
# Tests switch on more features of tokio and kube. With one small test each build has them, or most crates would be compiled twice.
AS_IN_TESTS := --test schema
# What people run.
RELEASE := $(CACHE)/release$(CROSS_SUFFIX)
K8S := $(PROGRAMS)/k8s
# Of `make k8s-up`: 1 or 3 nodes; what kube-apiserver keeps its objects in, cairn or etcd.
NODES ?= 3
STORE ?= cairn

.PHONY: help
help: ## List the targets.
	@grep -E '^[a-z0-9-]+:.*##' $(MAKEFILE_LIST) | sed -E 's/:.*## /\t/' | sort

.PHONY: fmt
fmt: ## Format every crate and Go package.
	cargo fmt --all
	gofmt -w e2e

# What each target needs of the machine, in the words of .ci/needs. That of all goals is checked at once, before the first build.
needs_of = $(if $(filter $(1),$(MAKECMDGOALS)),$(2))
NEEDS = $(CROSS_NEEDS) $(call needs_of,advisories,rust disk=5) \
	$(call needs_of,run server release release-server rocksdb fuzz,server) \
	$(call needs_of,check,server command=git disk=15 memory=4) \
	$(call needs_of,build sim clippy generate,workspace) \
	$(call needs_of,lint,workspace go) \
	$(call needs_of,lint formats test deps,go command=shellcheck) \
	$(call needs_of,tools lint-pins,go) \
	$(call needs_of,tools,$(if $(filter gate languages applications clients/%,$(TOOLS)),tests) $(if $(filter languages %/java,$(TOOLS)),java)) \
	$(call needs_of,tools,$(if $(filter debian%,$(TOOLS)),root command=debootstrap) $(if $(filter cairn-%,$(TOOLS)),server history)) \
	$(call needs_of,dist,$(foreach other,$(filter-out $(NATIVE),$(ARCHITECTURES)),cross=$(CPU_$(other)))) \
	$(call needs_of,images dist,workspace go images) \
	$(call needs_of,dist,bookworm command=dpkg-shlibdeps:dpkg-dev command=ssh-keygen:openssh-client) \
	$(call needs_of,bench bench-foreign bench-client scale,workspace go command=strace) \
	$(call needs_of,bench,$(if $(filter --kubernetes,$(BENCH)),command=fincore:util-linux-extra)) \
	$(call needs_of,pictures,command=gnuplot:gnuplot-nox) \
	$(call needs_of,screenshots,workspace go browser) \
	$(call needs_of,record,workspace go history) \
	$(call needs_of,k8s-up,workspace go kubernetes disk=25) \
	$(call needs_of,demo,server go kubernetes disk=15 memory=6) \
	$(call needs_of,etcd-suite,workspace go root command=ip:iproute2) \
	$(call needs_of,e2e crash differential operator-faults,tests) \
	$(call needs_of,deps test full soak power operator-e2e operator-cost,gate)

.PHONY: needs
needs:
	@.ci/needs $(NEEDS) $(if $(filter full soak,$(MAKECMDGOALS)),$$(LENGTH=$(filter soak,$(MAKECMDGOALS)) .ci/full needs $(SHARD) 2>/dev/null))
	$(if $(RUST_TARGET),rustup target add $(RUST_TARGET))

.PHONY: deps
deps: needs ## Check this machine for the tests and the demo, and install the Debian packages that it lacks (root).

# As in: make tools TOOLS='h2spec clients/java'
TOOLS := gate
.PHONY: tools
tools: needs $(if $(filter cairn-%,$(TOOLS)),rocksdb) ## Build what the gate's tests run beside Cairn, such as etcd and Kubernetes, or the TOOLS of .ci/tools.
	.ci/tools $(TOOLS)

.PHONY: env
env: ## Print what a shell needs to run cargo as make does: eval "$$(make -s env)".
	@printf "export %s='%s'\n" CARGO_TARGET_DIR '$(CARGO_TARGET_DIR)' ROCKSDB_LIB_DIR '$(ROCKSDB_LIB_DIR)' ROCKSDB_STATIC 1 \
		RUSTC_WORKSPACE_WRAPPER '$(RUSTC_WORKSPACE_WRAPPER)' CLIPPY_CONF_DIR '$(CLIPPY_CONF_DIR)'

.PHONY: rocksdb
rocksdb: needs $(ROCKSDB)/librocksdb.a
# For `.ci/quick`, as long as there is no optimized one.
QUICK :=
$(ROCKSDB)-quick/librocksdb.a: private QUICK := quick
$(ROCKSDB)/librocksdb.a $(ROCKSDB)-quick/librocksdb.a: | needs
	env -u ROCKSDB_LIB_DIR CXX='$(CURDIR)/.ci/unity-cxx' CARGO_TARGET_DIR=$(CACHE)/tools/target cargo build --locked $(CROSS_FLAGS) -p rocksdb --profile $(or $(QUICK),dev)
	mkdir -p $(@D)
	cp "$$(ls -t $(CACHE)/tools/target/$(RUST_TARGET)/$(or $(QUICK),debug)/build/librocksdb-sys-*/out/librocksdb.a | head -n 1)" $@.part
	mv $@.part $@

.PHONY: lint
lint: formats clippy lint-pins ## Formats, wording, shellcheck, clippy, vet, the Go modules and the workflows.
	.ci/tools vet vet-rules

.PHONY: formats
formats: needs
	cargo fmt --all --check
	@unformatted=$$(gofmt -l e2e); if [ -n "$$unformatted" ]; then echo "gofmt these:" $$unformatted; exit 1; fi
	shellcheck --external-sources --severity=warning $(filter-out %.txt,$(wildcard .ci/*)) e2e/install/*.sh
	.ci/words
	.ci/full lint
	.ci/advisories check

.PHONY: clippy
clippy: rocksdb
	cargo clippy $(CARGO_FLAGS) --all-targets -- -D warnings

# `go mod tidy` downloads the dependencies of all tests of all dependencies, which no build needs. Those of k8s are gigabytes.
.PHONY: lint-pins
lint-pins: needs
	for module in $(filter-out e2e/k8s/,$(dir $(wildcard e2e/go.mod e2e/*/go.mod))); do go -C $$module mod tidy -diff; done
	.ci/tools actionlint
	$(PROGRAMS)/tools/actionlint .github/workflows/*.yml

.PHONY: advisories
advisories: needs $(CARGO_DENY) ## Compare the dependencies with RustSec's database, which is fetched from GitHub, and with deny.toml; record that for the gate.
	.ci/advisories refresh $(CARGO_DENY)

.PHONY: build
build: rocksdb ## Build all programs, quickly; the last line says where the server is. `make release` builds what people run.
	cargo build $(CARGO_FLAGS) $(AS_IN_TESTS) --bins
	@echo $(PROGRAMS)/cairn

# $(call split,built,name): the program without symbols, and its symbols beside it.
split = $(CROSS_COMPILE)objcopy --only-keep-debug $(1) $(RELEASE)/$(2).debug && \
	$(CROSS_COMPILE)objcopy --strip-all --add-gnu-debuglink=$(RELEASE)/$(2).debug $(1) $(RELEASE)/$(2) && echo $(RELEASE)/$(2)

.PHONY: release
release: release-server ## Build server, operator and plugin as people run them: fast and small, their symbols in files beside them.
	cargo build --locked --release $(CROSS_FLAGS) -p operator -p plugin --bins
	@$(call split,$(CARGO_TARGET_DIR)/$(RUST_TARGET)/release/cairn-operator,cairn-operator)
	@$(call split,$(CARGO_TARGET_DIR)/$(RUST_TARGET)/release/kubectl-cairn,kubectl-cairn)

.PHONY: release-server
release-server: rocksdb
	@mkdir -p $(RELEASE)
	cargo build --locked --release $(CROSS_FLAGS) -p cairn --bin cairn
	@$(call split,$(CARGO_TARGET_DIR)/$(RUST_TARGET)/release/cairn,cairn)

# The client with which `make server` and `make demo` install programs from conda-forge. With `CONDA=` they compile everything.
# Any other value in the shell is ignored: it is usually the folder of an installation.
ifneq ($(origin CONDA)$(CONDA),environment)
export CONDA := $(firstword $(shell type -P micromamba mamba conda))
endif

.PHONY: server
server: needs ## Build only the server, for a first look, as target/cairn (no root, no Go).
	.ci/quick server
	@mkdir -p target && cp --remove-destination $(CARGO_TARGET_DIR)/quick/cairn target/cairn

.PHONY: run
run: server ## Build the server, and start it on port 2379 with its data in default.etcd (no root, no Go).
	exec target/cairn

# These link RocksDB, run other programs, or take minutes. The gate tests them.
NOT_IN_CHECK := archiver cairn cli datadir e2e engine follower fuzz node sim standby
# Test programs of the other crates, beside the operator's two.
CHECK_TESTS := audit limiter oidc schema
SLOW_TESTS := generated_states any_state
# The short run of the operator's model.
MODEL_TESTS := model::walk::
.PHONY: check
check: export PROPTEST_RNG_SEED = 1
check: export CAIRN_FAULTS = none
check: export CAIRN_LIVES = 2
check: needs ## Test the operator's rules and model, then check formats, wording and lints, and test the crates that need no RocksDB (no root, no Go).
	cargo build $(CARGO_FLAGS) --test planner --test operator_tests
	cargo test $(CARGO_FLAGS) --quiet --test planner -- $(SLOW_TESTS:%=--skip %)
	cargo test $(CARGO_FLAGS) --quiet --test operator_tests -- $(MODEL_TESTS)
	@echo "The operator's truth tables and its model have passed."
	cargo fmt --all --check
	.ci/words
	cargo clippy $(CARGO_FLAGS) --exclude e2e --exclude fuzz --all-targets -- -D warnings
	cargo test $(CARGO_FLAGS) $(NOT_IN_CHECK:%=--exclude %) --lib $(CHECK_TESTS:%=--test %) --quiet -- $(SLOW_TESTS:%=--skip %)

# A test whose name has `generated_page` compares a page with its sources, and with CAIRN_WRITE writes the page.
.PHONY: generate
generate: rocksdb ## Write all generated files: the CRDs, the chart's schema, and the pages of reference (no root, no Go).
	cargo build $(CARGO_FLAGS) $(AS_IN_TESTS) --bin crdgen
	$(PROGRAMS)/crdgen
	CAIRN_WRITE=1 cargo test $(CARGO_FLAGS) --quiet --lib --test e2e_tests -- generated_page

# Of `make deploy`; REGISTRY is also of `make dist`, and YES of `needs`. Only the command line sets them: many shells have such variables for other tools.
export SHELL_CONTEXT := $(CONTEXT)
CONTEXT :=
ENGINE :=
NAMESPACE :=
REGISTRY :=
YES :=
.PHONY: deploy
deploy: ## Build both images with Docker or Podman, and install the operator and a cluster into kind, minikube or k3d, or through a REGISTRY.
	@.ci/deploy

.PHONY: images
images: build release ## Make the OCI archives of server, operator and test tools; no container engine is needed.
	.ci/tools etcdctl etcdutl
	$(if $(RUST_TARGET),GOARCH=$(RELEASE_ARCH) .ci/tools etcdctl etcdutl)
	CAIRN_PROGRAMS=$(RELEASE) $(K8S) images $(CACHE)/images

# As in: make dist REPOSITORY=https://github.com/OWNER/cairn SIGNING_KEY=~/.ssh/release
DIST := $(CACHE)/dist
ARCHITECTURES := amd64 arm64
.PHONY: dist
dist: needs ## Write a signed release for ARCHITECTURES='amd64 arm64' to DIST: packages, images, charts, SBOMs and checksums.
	@MAKE='$(MAKE)' RELEASE=$(RELEASE) TOOLS=$(PROGRAMS) .ci/dist $(DIST) $(ARCHITECTURES)

.PHONY: k8s-up
k8s-up: build ## Start a Kubernetes of NODES=1 or 3 on STORE=cairn or etcd, in namespaces of its own (needs root).
	.ci/tools kubernetes $(filter etcd,$(STORE)) $(if $(filter oldest,$(CAIRN_KUBERNETES)),node-oldest)
	$(K8S) up --nodes $(NODES) --store $(STORE)

.PHONY: k8s-down
k8s-down: ## Stop the Kubernetes of k8s-up, and delete its data.
	@for k8s in $(K8S) $(CARGO_TARGET_DIR)/quick/k8s; do [ ! -x $$k8s ] || exec $$k8s down; done
	@! pids=$$(pgrep -d ' ' -f '/k8s [s]upervise .* --lock ') || \
		! echo "A Kubernetes still runs, from another cache or a deleted one. This command stops it: sudo kill $$pids" >&2

.PHONY: demo
demo: needs ## Show three servers, then the operator on a Kubernetes of three nodes, with a cluster that loses its leader.
	.ci/quick demo
	@$(CARGO_TARGET_DIR)/quick/demo

.PHONY: demo-down
demo-down: k8s-down ## Remove all that the demo started.
	@rm -rf '$(CARGO_TARGET_DIR)/quick/demo-data'

.PHONY: test
test: needs ## Run the gate: the lints, and all tests that are not ignored (root).
	@.ci/mirrored $(MAKE) --no-print-directory gate

# What `test` runs, in a copy of the tree.
.PHONY: gate
gate:
	@.ci/gate

# As in: make full SHARD='crash power'.
SHARD :=
.PHONY: full
full: needs ## Run the long checks with new seeds (hours, root), or the shards that SHARD names.
	@.ci/full full $(SHARD)

.PHONY: soak
soak: needs ## The same at full length: half a day.
	@.ci/full soak $(SHARD)

RECORDED = $(shell .ci/previous name)
.PHONY: record
record: rocksdb ## Let the server of the commit in e2e/previous write its data, flags and metrics to e2e/released.
	.ci/tools etcd etcdctl cairn-$(RECORDED)
	rm -f e2e/released/*/{flags,server-metrics}.txt
	mkdir -p $(CACHE)/record && ln -sf $(PROGRAMS)/tools/cairn-$(RECORDED) $(CACHE)/record/cairn
	CAIRN_PROGRAMS=$(CACHE)/record CAIRN_RECORD='$(CURDIR)/e2e/released/$(RECORDED)' \
		cargo test $(CARGO_FLAGS) --test e2e_tests -- --ignored --exact project::released::record

.PHONY: e2e
e2e: build tools ## Run the end-to-end tests whose names contain ONLY, as in: make e2e ONLY=tls::
	cargo test $(CARGO_FLAGS) --test e2e_tests -- $(ONLY)

# As in: make bench BENCH='--quick --only put-1,list-1000'
BENCH = --keep e2e/bench/results/$(shell uname -m)-$(shell nproc)-cores.txt
# The client must not be what is measured.
.PHONY: bench-client
bench-client: rocksdb
	@mkdir -p e2e/bench/results
	.ci/tools etcd newest etcdctl etcdutl benchmark clients/go-steady $(if $(filter --kubernetes,$(BENCH)),kubeload versitygw) \
		$(if $(filter --before,$(BENCH)),cairn-optimized-$(shell .ci/previous name))
	cargo build $(CARGO_FLAGS) $(AS_IN_TESTS) --bin bench --config profile.dev.package.e2e.opt-level=3 \
		--config profile.dev.package.e2e.codegen-units=1

.PHONY: bench
bench bench-foreign: export CAIRN_PROGRAMS = $(RELEASE)
bench bench-foreign: export CAIRN_ETCD ?= newest
bench: release-server bench-client ## Measure Cairn beside the newest etcd, with its load generator and ours (twenty minutes); fails when a rule is broken.
	$(PROGRAMS)/bench $(BENCH)

.PHONY: bench-foreign
bench-foreign: release-server bench-client ## Run only the benchmarks that use etcd's load generator (five minutes).
	$(PROGRAMS)/bench --foreign $(if $(filter file,$(origin BENCH)),,$(BENCH))

.PHONY: pictures
pictures: needs ## Draw the manual's pictures from the reports in e2e/bench/results (needs gnuplot).
	gnuplot docs/pictures/draw.gnuplot

.PHONY: screenshots
screenshots: build ## Take a picture of each page of the console, and update the one in the manual.
	.ci/tools clients/browser
	mkdir -p $(CACHE)/screenshots
	CAIRN_SCREENSHOTS=$(CACHE)/screenshots cargo test $(CARGO_FLAGS) --test e2e_tests -- --ignored pages_work_in_chromium
	cp $(CACHE)/screenshots/space-light.png docs/pictures/console.png

# As in: make scale SCALE=--quick
SCALE :=
.PHONY: scale
scale: export CAIRN_PROGRAMS = $(RELEASE)
scale: release-server bench-client ## Measure how Cairn grows up to 10 million keys and 20 GB: start, CPU per request, compaction, a member that catches up; many watches and leases (25 minutes, 30 GB).
	$(PROGRAMS)/bench --scale $(SCALE)

# Runs of the simulator. Each simulates one minute.
SEEDS ?= 1000
.PHONY: sim
sim: build ## Simulate a cluster with faults for SEEDS=1000 seeds, or repeat SEED=n. SITES=2 adds a standby.
	$(PROGRAMS)/sim $(if $(SEED),--seed $(SEED),--seeds $(SEEDS)) --sites $(or $(SITES),1)

# As in: make etcd-suite SUITE='TestKVPut TestWatch', or SUITE=--etcd for real etcd.
SUITE :=
.PHONY: etcd-suite
etcd-suite: build ## Run all of etcd's own client suite on Cairn, in all cluster shapes (about ten minutes).
	.ci/tools etcd etcdctl etcdutl etcd-suite etcd-suite-sources
	$(PROGRAMS)/etcd_suite $(SUITE)

# Of `make crash`: rounds of faults; SEED=n says which ones.
ROUNDS ?= 320
.PHONY: crash
crash: build tools ## Crash and pause members under load ROUNDS=320 times, and check linearizability (15 minutes).
	CAIRN_ROUNDS=$(ROUNDS) CAIRN_SEED=$(or $(SEED),1) cargo test $(CARGO_FLAGS) --test e2e_tests -- --nocapture crash::

# Of `make differential`; SEED=n says which ones.
REQUESTS ?= 200000
.PHONY: differential
differential: build tools ## Send REQUESTS=200000 random requests to Cairn and to etcd, and compare the responses.
	CAIRN_REQUESTS=$(REQUESTS) CAIRN_AUTH_REQUESTS=$$(($(REQUESTS) / 10)) CAIRN_SEED=$(or $(SEED),1) \
		cargo test $(CARGO_FLAGS) --test e2e_tests -- --nocapture differential:: auth::

# Of `make power`, of each kind; SEED=n says what they leave.
CUTS ?= 500
.PHONY: power
power: build tools ## Simulate CUTS=500 power cuts under load, and as many during snapshot installs, takeovers and exports (root).
	CAIRN_CUTS=$(CUTS) CAIRN_SEED=$(or $(SEED),1) cargo test $(CARGO_FLAGS) --test e2e_tests -- --nocapture --include-ignored power:: power_transfers::

# Of `make operator-faults`: lives of random events and faults; SEED=n says which ones. ONLY=certificates:: is a part of it.
LIVES ?= 5000
.PHONY: operator-faults
operator-faults: build tools ## Test the operator with LIVES=5000 random event sequences, and with a fault at each call of each scenario (hours).
	CAIRN_LIVES=$(LIVES) CAIRN_SEED=$(or $(SEED),0) CAIRN_FAULTS=all \
		cargo test $(CARGO_FLAGS) --test operator_tests -- --nocapture --include-ignored --skip cost:: model::$(ONLY)

.PHONY: operator-e2e
operator-e2e: build tools ## Test the operator on a real Kubernetes: node failures, volumes, damaged data, certificates, upgrades (an hour, root).
	.ci/tools neighbours {cairn,cairn-operator}-$(shell .ci/previous name)
	cargo test $(CARGO_FLAGS) --test e2e_tests -- --ignored --nocapture --test-threads=1 operator:: --skip operator::platform::
	CAIRN_NETWORK=ipv6 cargo test $(CARGO_FLAGS) --test e2e_tests -- --ignored --nocapture operator::platform::

.PHONY: operator-cost
operator-cost: build tools ## Measure the operator's memory and requests with 200 clusters in the model and 20 at a real API server (eight minutes, root).
	cargo test $(CARGO_FLAGS) --test operator_tests -- --ignored --nocapture --test-threads=1 cost::

# Of `make fuzz`: which parsers (all when none is named), and seconds for each.
TARGET := $(shell grep -oE '^    [a-z_]+ "[a-z0-9-]+"' server/testing/fuzz/tests/short.rs | cut -d'"' -f2)
SECONDS := 60
FUZZ := $(CACHE)/fuzz
# What libFuzzer needs of the compiler, which stable Rust has. Only code for this machine is counted, no build scripts.
FUZZ_FLAGS := --cfg fuzzing -Ccodegen-units=1 -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \
	-Cllvm-args=-sanitizer-coverage-inline-8bit-counters -Cllvm-args=-sanitizer-coverage-pc-table -Cllvm-args=-sanitizer-coverage-trace-compares
FUZZ_HOST = $(shell rustc -vV | sed -n 's/^host: //p')
.PHONY: fuzz
fuzz: rocksdb ## Fuzz each parser for a minute, or one as in TARGET=apply SECONDS=600. Failing inputs go to server/testing/fuzz/found.
	CARGO_TARGET_DIR=$(FUZZ)/target RUSTFLAGS='$(FUZZ_FLAGS)' cargo build --locked --config profile.dev.opt-level=3 -p fuzz --target $(FUZZ_HOST)
	@for target in $(TARGET); do \
		echo "== $$target"; mkdir -p server/testing/fuzz/found/$$target $(FUZZ)/corpus/$$target; \
		CAIRN_FUZZ=$$target CAIRN_FUZZ_CORPUS=$(FUZZ)/corpus/$$target $(FUZZ)/target/$(FUZZ_HOST)/debug/fuzz \
			-max_total_time=$(SECONDS) -max_len=65536 -timeout=30 -rss_limit_mb=4096 -print_final_stats=1 -verbosity=0 \
			-artifact_prefix=server/testing/fuzz/found/$$target/ $(FUZZ)/corpus/$$target; \
		rmdir --ignore-fail-on-non-empty server/testing/fuzz/found/$$target server/testing/fuzz/found; \
	done

# The folder of a tool is named after it and its version.
$(CARGO_DENY): ROOT = $(abspath $@/../..)
$(CARGO_DENY):
	CARGO_TARGET_DIR=$(CACHE)/tools/target cargo install --locked --quiet --debug --root $(ROOT) $(@F)@$(lastword $(subst -, ,$(ROOT)))
