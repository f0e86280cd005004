# shellcheck shell=bash
# The installation functions of .ci/install and the suites, which source this file from the checkout's root.
# Debian's packages are installed only for root; another user gets the line to run. Everything else goes into the target
# directory, where a file `installed` records the versions, so that a repeated installation does nothing.

target=${CARGO_TARGET_DIR:-$HOME/.cache/holdfast-target}
[[ $target == /* ]] || target=$PWD/$target

# shellcheck disable=SC2034 # for the scripts that source this file
pytest=(pytest==9.2.0 pytest-timeout==2.4.0)
npm_options=(--loglevel error --ignore-scripts --no-audit --no-fund)

stop() {
    echo "$1" >&2
    exit 1
}

# Debian installs servers outside an ordinary user's path.
has() {
    PATH=$PATH:/usr/sbin command -v "$1" >/dev/null
}

can_install() {
    [[ $(id -u) == 0 ]] && has apt-get
}

need_node() {
    { has npm && node -e 'process.exit(parseInt(process.versions.node) >= 26 ? 0 : 1)'; } ||
        stop "Missing: npm, and Node.js 26 or newer."
}

need_python() {
    python3 -c 'import sys; sys.exit(sys.version_info < (3, 10))' || stop "Missing: Python 3.10 or newer."
}

# The missing packages of Debian, and the services that they would start. Each name follows a space.
packages=
services=

# want PROGRAM PACKAGES [SERVICES]
want() {
    has "$1" || { packages+=" $2" && services+=${3:+ $3}; }
}

# want_programs PROGRAM...: for programs that have the name of their package.
want_programs() {
    local program
    for program; do want "$program" "$program"; done
}

want_packages() {
    local package
    for package; do
        [[ $(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null) == installed ]] || packages+=" $package"
    done
}

# shellcheck disable=SC2086 # lists of names
install_wanted() {
    # dpkg runs programs from there.
    local PATH=$PATH:/usr/sbin
    [[ -n $packages ]] || return 0
    has apt-get || stop "Missing (by their names on Debian):$packages. Install them with your system's packages."
    can_install || stop "Missing:$packages. Run: sudo apt-get update && sudo apt-get install -y$packages"
    echo "Installing$packages."
    apt-get update -qq
    RUNLEVEL=1 DEBIAN_FRONTEND=noninteractive apt-get install -qq -y --no-install-recommends $packages </dev/null
    # Tests and benchmarks start these servers themselves, and systemd ignores the run level.
    [[ -z $services || ! -d /run/systemd/system ]] || systemctl --quiet disable --now $services || true
    packages=
    services=
}

is_installed() {
    [[ $(cat "$target/$1/installed" 2>/dev/null) == "${*:2}" ]]
}

# once DIRECTORY INSTALLER PACKAGE...: unless that directory of the target directory has these packages, removes it and
# calls `INSTALLER PATH PACKAGE...`.
once() {
    local place=$target/$1
    ! is_installed "$1" "${@:3}" || return 0
    echo "Installing ${*:3} into $place."
    mkdir -p "$target"
    rm -rf "$place"
    "$2" "$place" "${@:3}"
    echo "${*:3}" >"$place/installed"
}

# conda_or_path DIRECTORY PACKAGE...: without micromamba, each package must be a program on the PATH.
conda_or_path() {
    local package
    if has micromamba || is_installed "$@"; then
        once "$1" from_conda "${@:2}"
        return
    fi
    for package in "${@:2}"; do
        has "${package%%=*}" || stop "Missing: ${*:2}. Install from your system's packages, or install micromamba and run this again."
    done
}

from_conda() {
    micromamba create --quiet --yes --prefix "$1" --override-channels --channel conda-forge "${@:2}"
}

from_pypi() {
    # Debian's python3 can make no environment without another package.
    python3 -c 'import ensurepip, venv' 2>/dev/null || packages+=" python3-venv"
    install_wanted
    python3 -m venv "$1"
    "$1/bin/pip" install --quiet --disable-pip-version-check "${@:2}" || stop "Cannot install ${*:2} from PyPI."
}

from_npm() {
    npm install "${npm_options[@]}" --save-exact --prefix "$1" "${@:2}"
}

# from_lock_file SOURCE PATH
from_lock_file() {
    echo "Installing the packages of $1 into $2."
    cp "$1/package.json" "$1/package-lock.json" "$2"
    (cd "$2" && npm ci "${npm_options[@]}")
}

from_debian() {
    ! can_install || apt-get update -qq
    unpack "$@"
}

# unpack PATH ARGUMENT...: extracts the packages that `apt-get download` fetches with these arguments.
unpack() (
    mkdir -p "$1"
    cd "$1" || exit
    apt-get -qq download "${@:2}"
    for archive in *.deb; do
        dpkg-deb --extract "$archive" .
        rm "$archive"
    done
)
