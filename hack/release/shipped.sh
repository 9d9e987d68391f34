# How the programs that we ship are built and named. Scripts source this in the root of the repository.
# shellcheck shell=bash disable=SC2034

version=$(sed -n 's/^version = "\(.*\)"$/\1/p' Cargo.toml)
arch=$(uname -m | sed 's/x86_64/amd64/; s/aarch64/arm64/')
image_programs=(proxy-operator lease-apiserver mock-cloud kubectl-px)

fail() {
    echo "error: $*" >&2
    exit 1
}

# install_programs FOLDER NAME ...: compiles these programs, and copies them to FOLDER, stripped. It always selects the
# same packages, so that all programs share their compiled dependencies. With the whole workspace, they would get the
# features that only the tests need.
install_programs() {
    local folder=$1 profile=${PROFILE:-release} packages=("${image_programs[@]/#/--package=}") flags name
    shift
    read -r -a flags <<<"${CARGO_FLAGS:---locked}"
    # A debug build is only for tests, so it reuses what they have compiled.
    [ "$profile" != dev ] || packages=(--workspace)
    cargo build "${flags[@]}" --profile "$profile" "${packages[@]}" "${@/#/--bin=}"
    for name; do
        install --strip -D "${CARGO_TARGET_DIR:-target}/${profile/#dev/debug}/$name" "$folder/$name"
    done
}

# install_licences FOLDER: adds our licence, and the notices of the crates and of Rust's standard library, which our programs contain.
install_licences() {
    install -D --mode=644 --target-directory="$1" LICENSE hack/release/NOTICES-crates.txt
    install --mode=644 "$(rustc --print sysroot)/share/doc/rust/COPYRIGHT-library.html" "$1/NOTICES-rust.html"
}

# check_image VARIABLE NAME: fails unless NAME is a valid OCI image name with a tag. The message blames VARIABLE.
check_image() {
    local host='[a-zA-Z0-9][a-zA-Z0-9.-]*(:[0-9]+)?/' part='[a-z0-9]+((\.|__?|-+)[a-z0-9]+)*'
    local pattern="^($host)?$part(/$part)*:[a-zA-Z0-9_][a-zA-Z0-9._-]{0,127}\$"
    [[ $2 =~ $pattern ]] || fail "$1: \"$2\" cannot be used as the name of the image. Write it in lower case, with a tag," \
        "and without https:// or a digest, like registry.example.com/team/proxy-operator:$version"
}

# copy_libraries ROOT: adds the shared libraries that the programs in ROOT/usr/local/bin need.
copy_libraries() {
    ldd "$1"/usr/local/bin/* | grep -oP '^\t(\S+ => )?\K/\S+' | sort -u |
        xargs cp --dereference --parents --target-directory="$1"
}
