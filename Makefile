# make run      builds Coracle, starts a cluster and deploys the demo
# make test     runs the tests that every change must pass
# make test-only  runs the end-to-end tests, or the unit tests of CRATE, whose names contain NAME, and builds no others
# make test-unit  runs only the unit tests, and fetches no servers
# make test-windows  runs the Windows client under Wine against a cluster
# make test-full  also runs rustdoc, the long fault, browser, toolchain and Windows tests, and unless ARCHS is empty, `make dist test-system`
# make build    builds every binary of the workspace
# make guests   builds the Wasm guests of wasm-examples
# make release  builds the optimised binary for deployment
# make client   builds the optimised client binary, for this host or the Rust target CLIENT_TARGET
# make check-macos  type-checks the client for macOS, without its C dependencies
# make dist     builds the release files for ARCHS into DIST; with BINARY, packages that binary instead of compiling,
#               with SIGNING_KEY, signs their checksums; with PGO, optimises for the benchmarks that it names
# make test-install  runs the next three
# make test-setup  tests scripts/setup.sh as a user with sudo in clean Debian systems
# make test-packages  tests the release files in DIST: docs/start/install.md in clean Debian systems, and the other architecture in QEMU
# make test-cargo-install  installs the last commit with `cargo install --git` and runs an app with it
# make test-system  boots Debian under QEMU for ARCHS, and tests the packages in DIST across reboots and a power cut
# make lint     runs the quick checks: formatting, licences, duplicate dependencies, the docs' links and the linters of other languages
# make verify   also builds all code and tests, and fails if clippy has a warning
# make check-docs  runs rustdoc
# make advisories  checks that wasmtime and openraft have no newer patch release, and the dependencies against the RustSec database, which it downloads
# make fix      applies rustfmt and clippy's fixes
# make bench    runs the benchmarks in BENCHMARKS on the release build, or on BINARY, with the flags in BENCH_FLAGS
# make profile  serves one component on loopback, from an optimised build that rebuilds quickly, with the flags in SERVE_FLAGS
# make fuzz     runs each fuzz target whose name starts with TARGET under libFuzzer for FUZZ_SECONDS
# make clean    deletes the state of the cluster that `make run` started

export CARGO_TARGET_DIR ?= $(CURDIR)/target
# Set this if several clones use one CARGO_TARGET_DIR; see scripts/check-artifacts.sh.
ifdef SHARED_TARGET_DIR
export RUSTC_WRAPPER := $(CURDIR)/scripts/rustc-wrapper.sh
endif
export GUEST_TARGET_DIR ?= $(CARGO_TARGET_DIR)/guests
# Fails the build if the dashboard's page cannot be bundled; see src/cmd/dashboard/build.rs.
export REQUIRE_DASHBOARD := 1
# `coracle version` prints it. Set it yourself for a build from an archive of the sources.
ifndef CORACLE_BUILD_COMMIT
export CORACLE_BUILD_COMMIT := $(shell test -e .git && git describe --always --abbrev=12 --dirty --exclude='*')
endif
export PATH := $(CURDIR)/scripts/toolchain:$(PATH)
DATA ?= $(CURDIR)/data
DIST ?= $(CURDIR)/dist
ARCHS ?= amd64 arm64
BENCHMARKS ?= size idle requests state pods capacity density api network soak first-answer crash scale-from-zero scheduling \
	static-files calls languages plot healing --scenarios power-cut,plot --idle-seconds 120
# The dev profile links a prebuilt RocksDB if one can be installed, unless this is empty. Release builds always compile it.
PREBUILT_ROCKSDB ?= $(CARGO_TARGET_DIR)/rocksdb/lib
DEV = $(if $(shell test -e "$(PREBUILT_ROCKSDB)/librocksdb.so" && echo found),ROCKSDB_LIB_DIR="$(PREBUILT_ROCKSDB)")
LINTED = --config .cargo/dev.toml

.PHONY: run build release client windows-client check-macos dist guests test test-only test-unit test-windows test-full test-install test-setup test-packages test-cargo-install test-system fuzz lint verify check-docs advisories fix bench profile clean toolchain dev-toolchain

run: dev-toolchain
	@scripts/guests.sh demo
	@$(DEV) cargo build $(LINTED) --locked -p coracle
	@scripts/run.sh "$(CARGO_TARGET_DIR)/debug/coracle" "$(DATA)"

toolchain:
	@scripts/setup.sh build
	@$(if $(SHARED_TARGET_DIR),scripts/check-artifacts.sh "$(CARGO_TARGET_DIR)")

dev-toolchain: toolchain
	@$(if $(PREBUILT_ROCKSDB),scripts/setup.sh rocksdb)

build: dev-toolchain
	@$(DEV) cargo build $(LINTED) --locked --workspace

release: toolchain
	@cargo build --locked --release -p coracle
	@echo "$(CARGO_TARGET_DIR)/release/coracle"

# This also runs on macOS, so it installs nothing. It needs Rust, a C compiler for the target, and npm.
client:
	@cargo build --locked --release -p client $(if $(CLIENT_TARGET),--target $(CLIENT_TARGET))
	@echo "$(CARGO_TARGET_DIR)/$(if $(CLIENT_TARGET),$(CLIENT_TARGET)/)release/coracle-client$(if $(findstring windows,$(CLIENT_TARGET)),.exe)"

windows-client: toolchain
	@scripts/setup.sh test-windows
	@cargo build --locked -p client --target x86_64-pc-windows-gnu

check-macos: toolchain
	@scripts/setup.sh check-macos
	@scripts/check-macos.sh

dist: toolchain
	@set -e; for arch in $(ARCHS); do \
		scripts/setup.sh dist $$arch; \
		binary=$(if $(BINARY),"$(BINARY)",$$(packaging/build.sh $$arch)); \
		engine=$$(packaging/javascript-engine.sh); \
		JAVASCRIPT_ENGINE=$$engine packaging/package.sh $$arch "$$binary" "$(DIST)"; \
	done
	@packaging/checksums.sh "$(DIST)" $(if $(SIGNING_KEY),"$(SIGNING_KEY)")

guests:
	@scripts/setup.sh build
	@scripts/guests.sh

test: dev-toolchain guests
	@scripts/setup.sh test
	@scripts/test-adapters.sh
	@$(DEV) scripts/test.sh default

test-only: dev-toolchain guests
	@scripts/setup.sh test
	@$(DEV) TEST_TARGETS="$(if $(CRATE),-p $(CRATE) --tests,-p coracle --test e2e)" scripts/test.sh full $(NAME)

test-unit: dev-toolchain guests
	@scripts/setup.sh test-unit
	@$(DEV) PATH="$$PATH:/usr/sbin" cargo test $(LINTED) --locked --workspace --lib

test-windows: dev-toolchain guests windows-client
	@scripts/setup.sh test
	@$(DEV) scripts/test.sh full client_binary::windows_

# The previous release, from which a test upgrades, and an older one, which must be rejected.
EARLIER_RELEASE ?= ca480b45
TOO_OLD_RELEASE ?= df5f8ca9
test-full: dev-toolchain guests check-docs windows-client check-macos
	@scripts/setup.sh test-full
	@scripts/test-adapters.sh
	@node adapters/javascript/tests/workerd/run.js
	@set -e; earlier=$$($(DEV) scripts/build-commit.sh $(EARLIER_RELEASE)); too_old=$$($(DEV) scripts/build-commit.sh $(TOO_OLD_RELEASE)); \
		$(DEV) CORACLE_EARLIER_BINARY=$$earlier CORACLE_TOO_OLD_BINARY=$$too_old scripts/test.sh full
	@$(if $(ARCHS),$(MAKE) dist && $(MAKE) test-system)

test-system: dev-toolchain guests
	@$(DEV) cargo build $(LINTED) --locked -p coracle
	@set -e; for arch in $(ARCHS); do \
		scripts/setup.sh test-system $$arch; \
		tests/system/run.py $$arch "$(DIST)" --client "$(CARGO_TARGET_DIR)/debug/coracle"; \
	done

test-install: test-setup test-packages test-cargo-install

test-setup:
	@scripts/setup.sh build test-install
	@set -e; for suite in bookworm trixie; do tests/install/setup.sh $$suite; done

test-packages:
	@scripts/setup.sh test-install
	@scripts/guests.sh demo
	@set -e; for arch in $(ARCHS); do \
		scripts/setup.sh dist $$arch; \
		if [ $$arch = "$$(dpkg --print-architecture)" ]; then \
			for suite in bullseye bookworm; do tests/install/debian.sh $$suite "$(DIST)"; done; \
		else tests/install/emulated.sh $$arch "$(DIST)"; fi; \
	done

test-cargo-install: toolchain
	@scripts/guests.sh demo
	@tests/install/cargo-install.sh

fuzz: dev-toolchain
	@$(DEV) scripts/fuzz.sh $(TARGET)

lint:
	@scripts/setup.sh lint
	@cargo fmt --all --check
	@cargo fmt --all --check --manifest-path wasm-examples/Cargo.toml
	@PATH="$(CARGO_TARGET_DIR)/cargo-deny/bin:$$PATH" cargo deny --locked --log-level error check licenses bans sources
	@.tools/venv/bin/lychee --offline --include-fragments --no-progress '*.md' 'wasm-examples/*.md' 'wasm-examples/*/*.md' docs
	@shellcheck -x .ci/run scripts/*.sh scripts/setup/*.sh scripts/toolchain/* packaging/*.sh packaging/*/*.sh packaging/debian/p* tests/*/*.sh tests/system/guest/*.sh
	@if [ -x .tools/bin/actionlint ] || [ "$$CI" = true ] || [ "$$REQUIRE_SETUP" = true ]; then .tools/bin/actionlint; \
		else echo "SKIPPED actionlint: not installed"; fi
	@.tools/venv/bin/ruff check --no-cache --quiet packaging tests/system
	@.tools/venv/bin/ruff format --no-cache --quiet --diff --line-length 120 packaging tests/system
	@.tools/venv/bin/mypy --cache-dir=/dev/null --strict packaging tests/system
	@scripts/lint-examples.sh
	@cd src/cmd/dashboard/web && export PATH="$(CURDIR)/.tools/node/node_modules/.bin:$$PATH" && biome ci --error-on-warnings && tsc

verify: lint dev-toolchain
	@$(DEV) scripts/check-warnings.sh
	@scripts/guests.sh lint

check-docs: dev-toolchain
	@$(DEV) RUSTDOCFLAGS="-D warnings" cargo doc --locked --workspace --no-deps --keep-going

advisories:
	@scripts/check-patch-releases.sh
	@scripts/setup.sh advisories
	@PATH="$(CARGO_TARGET_DIR)/cargo-deny/bin:$$PATH" cargo deny --locked check advisories

fix: dev-toolchain
	@cargo fmt --all
	@$(DEV) cargo clippy --locked --workspace --all-targets --fix --allow-dirty --allow-staged

bench: toolchain guests
	@scripts/setup.sh bench
	@cargo build --locked --release -p bench $(if $(BINARY),,-p coracle)
	@scripts/bench.sh "$(CARGO_TARGET_DIR)/release/bench" "$(or $(BINARY),$(CARGO_TARGET_DIR)/release/coracle)" $(BENCHMARKS) $(BENCH_FLAGS)

profile: toolchain guests
	@cargo run --locked --profile profiling -p bench-serve -- $(SERVE_FLAGS)

clean:
	@rm -rf "$(DATA)"
