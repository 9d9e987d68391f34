# Each ecosystem gets one pull request a month. testing/devcluster/pinned is left out, because its versions of Kubernetes,
# etcd and Helm are chosen by hand. This file has not been used yet.
version: 2
updates:
- package-ecosystem: cargo
  directory: /
  schedule: {interval: monthly}
  groups:
    crates: {patterns: ["*"]}
  ignore:
  # k8s-openapi uses its types, so the two have to move together.
  - dependency-name: jiff
    update-types: [version-update:semver-minor, version-update:semver-major]
  # kube uses version 2, and version 3 refuses a quoted number in an existing providers file.
  - {dependency-name: serde-saphyr, update-types: [version-update:semver-major]}

- package-ecosystem: pip
  directory: /hack/setup
  exclude-paths: [requirements-oldest-scrapy.txt, hack/setup/requirements-oldest-scrapy.txt]
  schedule: {interval: monthly}
  groups:
    python: {patterns: ["*"]}

- package-ecosystem: npm
  directories: [/clients/js, /hack/setup/node]
  schedule: {interval: monthly}
  versioning-strategy: increase-if-necessary
  groups:
    npm: {patterns: ["*"]}
  ignore:
  - dependency-name: undici-oldest
  # Their next major versions need a newer Node.js than the oldest that we support.
  - {dependency-name: "@types/node", update-types: [version-update:semver-major]}
  - {dependency-name: puppeteer-core, update-types: [version-update:semver-major]}
  - {dependency-name: undici, update-types: [version-update:semver-major]}

- package-ecosystem: npm
  directory: /hack/setup/node-newest
  schedule: {interval: monthly}
  groups:
    newest-node: {patterns: ["*"]}

- package-ecosystem: gomod
  directories: [/crates/aggregated-api/tests/clients/go, /examples/crawlers/go]
  schedule: {interval: monthly}
  groups:
    go: {patterns: ["*"]}

- package-ecosystem: maven
  directory: /hack/setup/fabric8
  schedule: {interval: monthly}
  groups:
    java: {patterns: ["*"]}

- package-ecosystem: rust-toolchain
  directory: /
  schedule: {interval: monthly}

- package-ecosystem: docker
  directories: [/, /hack/demo]
  schedule: {interval: monthly}
  groups:
    images: {patterns: ["*"]}

- package-ecosystem: github-actions
  directory: /
  schedule: {interval: monthly}
  groups:
    actions: {patterns: ["*"]}
