#!/usr/bin/env bash
# Prints the krew manifest for the plugins' archives in a folder: krew-manifest.sh FOLDER [REPOSITORY_URL]
#
# Without the URL, the manifest has only the names of the archives, so krew needs its flag --archive.
set -euo pipefail
folder=$(realpath "${1:?usage: krew-manifest.sh FOLDER [REPOSITORY_URL]}")
repository_url=${2:-}
cd "$(dirname "$0")/../.."
. hack/release/shipped.sh

cat <<END
apiVersion: krew.googlecontainertools.github.com/v1alpha2
kind: Plugin
metadata:
  name: px
spec:
  version: v$version
  homepage: "$repository_url"
END
# The links lead to krew's own link, because the folder of the program changes with each upgrade.
cat <<'END'
  shortDescription: Lease and manage crawling proxies
  description: |
    Leases proxies from a cluster that runs proxy-operator, and manages its
    pools, proxies and autoscalers.
  caveats: |
    krew links only one program. To get "kubectl create lease" and the
    completion of "kubectl px" too, run these commands once:
      ln -sf kubectl-px "${KREW_ROOT:-$HOME/.krew}/bin/kubectl-create-lease"
      ln -sf kubectl-px "${KREW_ROOT:-$HOME/.krew}/bin/kubectl_complete-px"
  platforms:
END
cd "$folder"
for archive in "kubectl-px_${version}"_*.tar.gz; do
    checksum=$(sha256sum "$archive")
    name=${archive%.tar.gz}
    platform=${name#"kubectl-px_${version}_"}
    cat <<END
  - selector:
      matchLabels: {os: ${platform%_*}, arch: ${platform#*_}}
    uri: ${repository_url:+$repository_url/releases/download/v$version/}$archive
    sha256: "${checksum%% *}"
    files:
    - {from: $name/kubectl-px, to: .}
    - {from: $name/LICENSE, to: .}
    - {from: $name/NOTICES-*, to: .}
    bin: kubectl-px
END
done
