# make run     builds Coracle, brings a cluster up and deploys the demo
# make test    passes the tests
# make release builds the program that machines live with: fully optimised, after most of an hour on two cores
# make verify  what a reviewer wants to know, reads only: format, lints, docs, dependency edges
# make fix     rewrites what a tool can put right
# make bench   measures the cluster that `make run` brought up, from another terminal
# make clean   deletes that cluster's state
#
# Compiled code goes outside the checkout, so that clones share it.
export CARGO_TARGET_DIR ?= $(or $(XDG_CACHE_HOME),$(HOME)/.cache)/coracle/target
export GUEST_TARGET_DIR ?= $(CARGO_TARGET_DIR)/guests
export PATH := $(CURDIR)/scripts/toolchain:$(PATH)
CORACLE := $(CARGO_TARGET_DIR)/debug/coracle
DATA ?= $(CURDIR)/data

.PHONY: run build release guests test verify fix bench clean

run:
	@scripts/setup.sh build
	@scripts/guests.sh demo
	@cargo build --locked -p coracle
	@scripts/run.sh "$(CORACLE)" "$(DATA)"

build:
	@scripts/setup.sh build
	@cargo build --locked --workspace

release:
	@scripts/setup.sh build
	@cargo build --locked --release -p coracle
	@echo "$(CARGO_TARGET_DIR)/release/coracle"

guests:
	@scripts/setup.sh build
	@scripts/guests.sh

test:
	@scripts/setup.sh test
	@scripts/guests.sh
	@scripts/test.sh

verify:
	@cargo fmt --all --check
	@cargo clippy --locked --workspace --all-targets --quiet -- -D warnings
	@RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps --quiet

fix:
	@cargo fmt --all
	@cargo clippy --locked --workspace --all-targets --fix --allow-dirty --allow-staged

# The figures go to bench/results.
bench: build guests
	@"$(CORACLE)" image import wasm-examples/target/guests/probe-http.wasm --name coracle.local/probe-http:v1 --data-dir "$(DATA)"
	@"$(CARGO_TARGET_DIR)/debug/bench" first-answer crash pods api idle --kubeconfig "$(DATA)/admin.kubeconfig"

clean:
	@rm -rf "$(DATA)"
