#!/usr/bin/env bash
# install.sh [LIBRARY...]: installs the Redis libraries of the failover matrix into the target directory, and builds
# their drivers. Without arguments, installs all five. JEDIS_CLASSPATH names Jedis and its dependencies, in place of Maven.
set -euo pipefail
drivers=$(dirname "$(realpath "$0")")
build=$(realpath -m "${CARGO_TARGET_DIR:-$HOME/.cache/holdfast-target}")/redis-drivers

stop() {
    echo "$1" >&2
    exit 1
}

# Debian 12 has no go-redis 9, so its sources come from a later suite. The system's apt state is left alone.
install_go_redis() {
    local suite=forky place=$build/go
    local packages=(golang-github-redis-go-redis-dev=9.17.2-1
        golang-github-cespare-xxhash-v2-dev golang-github-dgryski-go-rendezvous-dev)
    # Debian 12's Go lacks the package `slices`, which go-redis imports.
    local PATH=$build/toolchain/bin:$PATH
    if ! go list slices >/dev/null 2>&1; then
        command -v micromamba >/dev/null || stop "Missing: Go 1.21 or newer. Install it, or install micromamba and run this again."
        micromamba create --quiet --yes --prefix "$build/toolchain" --override-channels --channel conda-forge go-nocgo=1.26.2
        hash -r
    fi
    if [[ $(cat "$place/installed" 2>/dev/null) != "${packages[*]}" ]]; then
        rm -rf "$place"
        mkdir -p "$place/apt/lists/partial"
        echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] http://deb.debian.org/debian $suite main" \
            >"$place/apt/sources.list"
        local apt=(apt-get -qq -o "Dir::Etc::SourceList=$place/apt/sources.list" -o Dir::Etc::SourceParts=-
            -o "Dir::State::Lists=$place/apt/lists" -o "Dir::Cache=$place/apt" -o "APT::Sandbox::User=$(id -un)"
            -o Acquire::Languages=none -o Acquire::IndexTargets::deb::DEP-11::DefaultEnabled=false)
        "${apt[@]}" update
        (cd "$place/apt" && "${apt[@]}" download "${packages[@]}") ||
            stop "Cannot download ${packages[0]}. If Debian $suite has a later version, pin that in $0."
        for archive in "$place"/apt/*.deb; do
            dpkg-deb --extract "$archive" "$place"
        done
        rm -r "$place/apt"
        echo "${packages[*]}" >"$place/installed"
    fi
    gofmt -d "$drivers/go_redis.go" | (! grep .)
    # In GOPATH mode, only a package with a go.mod may import a path that ends in a major version.
    local package=$place/usr/share/gocode/src/driver
    mkdir -p "$package"
    cp "$drivers/go_redis.go" "$package"
    echo "module driver" >"$package/go.mod"
    GO111MODULE=off GOPATH=$place/usr/share/gocode GOCACHE=$place/cache CGO_ENABLED=0 go build -o "$place/driver" driver
}

install_jedis() {
    local version=7.5.3 place=$build/java classpath=${JEDIS_CLASSPATH-}
    mkdir -p "$place"
    if [[ -z $classpath ]]; then
        command -v mvn >/dev/null || stop "Missing: mvn. Run: sudo apt-get install -y maven"
        cat >"$place/pom.xml" <<POM
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>holdfast</groupId><artifactId>jedis-driver</artifactId><version>0</version>
  <dependencies>
    <dependency><groupId>redis.clients</groupId><artifactId>jedis</artifactId><version>$version</version></dependency>
  </dependencies>
</project>
POM
        mvn --quiet --batch-mode --file "$place/pom.xml" dependency:build-classpath "-Dmdep.outputFile=$place/jars" ||
            stop "Cannot download Jedis $version from Maven Central. Set JEDIS_CLASSPATH, or leave Jedis out."
        classpath=$(cat "$place/jars")
    fi
    javac -cp "$classpath" -d "$place" "$drivers/JedisDriver.java"
    echo "-cp \"$place:$classpath\"" >"$place/arguments"
}

(($#)) || set -- redis-py ioredis node-redis go-redis Jedis
for library in "$@"; do
    case $library in
    redis-py) "$drivers/../../../.ci/install" tools ;;
    ioredis | node-redis) "$drivers/../../../.ci/install" node-libraries ;;
    go-redis) install_go_redis ;;
    Jedis) install_jedis ;;
    *) stop "Unknown library $library. Name redis-py, ioredis, node-redis, go-redis or Jedis." ;;
    esac
done
