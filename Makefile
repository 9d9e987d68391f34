SHELL := bash
.SHELLFLAGS := -eu -o pipefail -c
.DEFAULT_GOAL := help

export CARGO_FLAGS ?= --locked
# In a regular expression, `$` is no variable of make.
override ONLY := $(value ONLY)
export ONLY
STEP := ./hack/lib/step.sh
# The demo and the tests need Linux. On another system, this prefix runs them in a container.
ON_LINUX := $(if $(filter Linux,$(shell uname -s)),,./hack/demo/container.sh)

.PHONY: help
help: ## Show this help
	@awk 'BEGIN {FS = ":.*## "} /^[a-z0-9-]+:.*## / {printf "  make %-22s %s\n", $$1, $$2}' $(MAKEFILE_LIST)

.PHONY: demo
demo: ## Start the whole system on this machine and show it at work (LIST=proxies.txt: with your proxies; DEMO_PROGRAMS=FOLDER: compile nothing)
	@$(ON_LINUX) ./hack/demo/$(if $(LIST)$(GATEWAY)$(PRICE_PER_GB)$(PROBE_URL)$(CA_FILE),own-list,demo).sh
	@$(ON_LINUX)

.PHONY: demo-stop
demo-stop: ## Stop the demo
ifeq ($(ON_LINUX),)
	@./hack/demo/demo.sh stop
	@./hack/demo/own-list.sh stop
else
	@$(ON_LINUX) stop
endif

.PHONY: test
test: ## Run the unit tests and the main scenarios, or the tests that match ONLY=REGEX
	$(if $(GROUP),$(error make test has no groups; run make test-all GROUP="$(GROUP)"))
	@$(ON_LINUX) ./hack/test/run-tests.py main

.PHONY: test-all
test-all: ## Also run the tests that need more software or time, or only some groups: GROUP="browsers node"
	@./hack/test/run-tests.py $(GROUP)

.PHONY: test-list
test-list: ## Print the group and the name of each test
	@./hack/test/run-tests.py --list $(GROUP)

.PHONY: test-demo
test-demo: ## Run the demo, paste the README and the tutorial into a clean shell, and walk through the other commands
	@$(STEP) "Build our programs" cargo build $(CARGO_FLAGS) --quiet --bins
	@$(STEP) "Demo, README and tutorial" env DEMO_PROGRAMS=$(or $(CARGO_TARGET_DIR),target)/debug ./tests/e2e/scripts/test-demo.py
	@$(STEP) "Walk-through" ./tests/e2e/scripts/test-walk-through.sh

.PHONY: test-stress
test-stress: ## Run `make test` several times on busy cores (TIMES=5)
	@./hack/test/test-stress.sh $(TIMES)

.PHONY: test-outage
test-outage: ## Crawl through six minutes without lease-apiserver, and six without kube-apiserver, with real squid
	@./hack/proxy-servers.sh squid
	@TEST_OUTAGE_SECONDS=360 ./hack/lib/with-local-system.sh -m pytest -v -s tests/e2e/test_outage.py -k long_outage

.PHONY: test-crashes
test-crashes: control-plane ## Kill the operator at more moments than `make test-all` does, on the fakes of EC2 and DigitalOcean
	@cargo test $(CARGO_FLAGS) --test integration -- --ignored a_crash_around_any_write_to_ec2 other_moments_of_the_kills

.PHONY: test-fleet
test-fleet: ## Run random histories of a pool in virtual time, and check its promises (SEEDS=0-999)
	@FLEET_SEEDS=$(or $(SEEDS),0-999) cargo test $(CARGO_FLAGS) --quiet --lib -- --nocapture random_histories_break_no_promise

.PHONY: test-autoscaler
test-autoscaler: control-plane ## Scale with the documented settings on Prometheus and VictoriaMetrics, beside an HPA (50 minutes)
	@$(STEP) "Packages for the tests" ./hack/proxy-servers.sh prometheus victoria-metrics redis-server prometheus-redis-exporter
	@cargo test $(CARGO_FLAGS) --test integration -- --ignored --nocapture with_the_documented_times

.PHONY: test-digitalocean-limits
test-digitalocean-limits: control-plane ## Start and delete 100 droplets within the rate limits of the fake DigitalOcean (15 minutes)
	@cargo test $(CARGO_FLAGS) --test integration -- --ignored --nocapture a_pool_of_100_stays

.PHONY: test-slow-boot
test-slow-boot: control-plane ## Start pools whose proxies listen after 45, 200 and 450 seconds, on moto and the fake clouds (10 minutes)
	@cargo test $(CARGO_FLAGS) --test integration -- --ignored --nocapture --test-threads=5 with_the_real_times

.PHONY: test-oldest-kubernetes
test-oldest-kubernetes: control-plane ## Test the installation on the oldest Kubernetes that the chart supports
	@$(STEP) "Install what pods need in the tests" ./hack/proxy-servers.sh --optional
	@$(STEP) "Installation on the oldest Kubernetes" ./tests/e2e/scripts/test-oldest-kubernetes.sh

.PHONY: test-node
test-node: ## Test the image, the chart and the cloud-init templates in QEMU guests (needs root; PARTS="chart squid")
	@$(STEP) "Tests on a real node" ./tests/e2e/scripts/test-node/run.sh $(PARTS)

.PHONY: test-release
test-release: ## Release to a registry on loopback, and use what was released
	@$(STEP) "Test of a release" ./tests/e2e/scripts/test-release.sh

.PHONY: gcp-smoke
gcp-smoke: ## Create, lease and delete a proxy in your project of Google Cloud (costs money, asks first)
	@$(ON_LINUX) ./tests/e2e/scripts/cloud-smoke.sh gcp

.PHONY: digitalocean-smoke
digitalocean-smoke: ## The same in your team at DigitalOcean
	@$(ON_LINUX) ./tests/e2e/scripts/cloud-smoke.sh digitalocean

.PHONY: ec2-smoke
ec2-smoke: ## The same in your account of AWS
	@$(ON_LINUX) ./tests/e2e/scripts/cloud-smoke.sh ec2

.PHONY: hetzner-smoke
hetzner-smoke: ## The same in your project of Hetzner Cloud
	@$(ON_LINUX) ./tests/e2e/scripts/cloud-smoke.sh hetzner

.PHONY: control-plane
control-plane: ## Download or build etcd, kube-apiserver and the other binaries of a control plane
	@$(STEP) "Build our programs" cargo build $(CARGO_FLAGS) --bins
	@$(STEP) "Control plane binaries" $(or $(CARGO_TARGET_DIR),target)/debug/devcluster build

.PHONY: bench
bench: ## Run all benchmarks, or some: BENCH="read fleet"
	@./hack/test/bench.sh $(BENCH)

.PHONY: soak
soak: ## Lease for 20 minutes on each store while servers are killed (SOAK_STORE=etcd SOAK_DURATION=2m)
	@./hack/test/bench.sh soak

.PHONY: conformance
conformance: ## Compare the aggregated API with the Go API server (CASE=part of an ID)
	@$(STEP) "Conformance cases" cargo test $(CARGO_FLAGS) --quiet --test conformance -- $(CASE)

.PHONY: manifests
manifests: ## Generate the CRDs, the copies of the tables of reasons and of blocks and the template squid-per-lease, and render the chart into manifests
	@$(STEP) "Build the generators" cargo build $(CARGO_FLAGS) --quiet --bin crdgen --bin devcluster
	@$(STEP) "Generate CRDs" $(or $(CARGO_TARGET_DIR),target)/debug/crdgen config/crd
	@$(STEP) "Copy the table of reasons" $(or $(CARGO_TARGET_DIR),target)/debug/crdgen --reasons
	@$(STEP) "Copy the table of known blocks" ./hack/generate/known-blocks.py
	@$(STEP) "Pack the template squid-per-lease" ./hack/generate/squid-per-lease.py
	@$(STEP) "Render the chart" ./hack/generate/render-manifests.sh

.PHONY: reference
reference: ## Generate the reference of fields and flags in docs/reference
	@$(STEP) "Build our programs" cargo build $(CARGO_FLAGS) --quiet --bins
	@$(STEP) "Write the reference" ./hack/generate/reference.py $(or $(CARGO_TARGET_DIR),target)/debug

.PHONY: notices
notices: ## Generate the notices of the crates in our programs, after a change of Cargo.lock
	@$(STEP) "Write the notices" ./hack/generate/notices.py

.PHONY: docs
docs: ## Build the manual's web site into target/docs/site, and check its links (SOURCE_URL=https://github.com/OWNER/NAME/blob/main)
	@./hack/docs/build.py

.PHONY: image
image: ## Build the image into target/image, without a container engine (IMAGE=name:tag)
	@$(STEP) "Build the image" ./hack/release/image.sh

.PHONY: install-yaml
install-yaml: ## Write the manifests for your image into target/dist (IMAGE=name:tag)
	@./hack/release/install-yaml.sh

.PHONY: release
release: ## Build a release into target/dist, and push its image and chart (REGISTRY=registry.example.com/team)
	@$(STEP) "Release" ./hack/release/release.sh

.PHONY: dist
dist: ## Build the archives of the programs into target/dist
	@./hack/release/dist.sh

.PHONY: fmt
fmt: ## Format the code
	@$(STEP) "Format" cargo fmt --all

.PHONY: lint
lint: ## Check format, lints, docs, dependencies, spelling and scripts
	@./hack/lint/lint.sh
