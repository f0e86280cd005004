//! Compiles the sources in `librocksdb-sys` into a static library, once for each compiler and set
//! of flags.
//!
//! That crate's build script parses the same headers for each of its several hundred files. A unity
//! file parses them once for its group.

use std::{
    env,
    fs::{self, File},
    hash::{DefaultHasher, Hash as _, Hasher as _},
    io::{Error, Result},
    path::{Path, PathBuf},
    process::{self, Command},
    sync::atomic::{AtomicUsize, Ordering},
    thread,
    time::UNIX_EPOCH,
};

/// The value of `ROCKSDB_LIB_DIR` in `.cargo/config.toml`.
const REQUEST: &str = "built-by-holdfast-store";
/// The peak memory of one compiler.
const JOB_BYTES: usize = 2560 << 20;

/// The flags of the build script of `librocksdb-sys`, with its `lz4` feature.
const FLAGS: &str = "-std=c++20 -include cstdint -DNDEBUG=1 -DLZ4=1 -DHAVE_ALIGNED_NEW
    -DHAVE_UINT128_EXTENSION -DROCKSDB_PLATFORM_POSIX -DROCKSDB_LIB_IO_POSIX";
const LINUX_FLAGS: &str = "-DOS_LINUX -DROCKSDB_SCHED_GETCPU_PRESENT
    -DROCKSDB_AUXV_GETAUXVAL_PRESENT -DROCKSDB_FALLOCATE_PRESENT -DROCKSDB_RANGESYNC_PRESENT";
/// That script omits `HAVE_FULLFSYNC`, without which a sync ends in the drive's cache.
const MACOS_FLAGS: &str = "-DOS_MACOSX -DHAVE_FULLFSYNC";

/// Tells cargo to link the library, unless the user or `librocksdb-sys` supplies one.
pub(super) fn link() -> Result<()> {
    for name in ["ROCKSDB_LIB_DIR", "ROCKSDB_COMPILE", "CARGO_TARGET_DIR"] {
        println!("cargo::rerun-if-env-changed={name}");
    }
    let is_forced = env::var("ROCKSDB_COMPILE")
        .is_ok_and(|value| value == "1" || value.eq_ignore_ascii_case("true"));
    if is_forced || env::var("ROCKSDB_LIB_DIR").as_deref() != Ok(REQUEST) {
        return Ok(());
    }
    let system_flags = match variable("CARGO_CFG_TARGET_OS")?.as_str() {
        "linux" => LINUX_FLAGS,
        "macos" => MACOS_FLAGS,
        other => {
            println!(
                "cargo::warning=linking the RocksDB in /usr/local/lib; set ROCKSDB_COMPILE=1 to compile one for {other}"
            );
            println!("cargo::rustc-link-search=native=/usr/local/lib");
            return Ok(());
        }
    };

    let library = Library::new(system_flags)?;
    let (cache, _lock) = lock_cache()?;
    let directory = cache.join(library.key()?);
    let archive = directory.join("librocksdb.a");
    if !archive.exists() {
        library.compile(&directory)?;
    }
    // Compiles it again if the cache has been deleted.
    println!("cargo::rerun-if-changed={}", archive.display());
    println!("cargo::rustc-link-search=native={}", directory.display());
    // `librocksdb-sys` names it too, but after LZ4, where GNU ld would not resolve its calls.
    println!("cargo::rustc-link-lib=static:-bundle=rocksdb");
    Ok(())
}

/// Everything that determines the library's content.
struct Library {
    /// The directory of `librocksdb-sys`.
    package: PathBuf,
    build: cc::Build,
    /// The text of each translation unit, the slowest first.
    units: Vec<String>,
}

impl Library {
    fn new(system_flags: &str) -> Result<Self> {
        let package = PathBuf::from(variable("DEP_ROCKSDB_CARGO_MANIFEST_DIR")?);
        let mut build = cc::Build::new();
        // Neither the profile nor RUSTFLAGS may change the library.
        build.opt_level(2).debug(false).inherit_rustflags(false);
        build.cpp(true).warnings(false);
        build.flags(FLAGS.split_whitespace());
        build.flags(system_flags.split_whitespace());

        let mut units = vec![String::new(); 7];
        let sources = fs::read_to_string(package.join("rocksdb_lib_sources.txt"))?;
        for source in sources.split_whitespace() {
            let path = match source {
                "util/crc32c.cc" => continue,
                "util/build_version.cc" => "../build_version.cc",
                _ => source,
            };
            units[group(path)] += &format!("#include \"{path}\"\n");
        }
        units.push(include_str!("crc32c.cc").to_owned());
        Ok(Self {
            package,
            build,
            units,
        })
    }

    fn key(&self) -> Result<String> {
        let compiler = self.build.get_compiler();
        let mut hasher = DefaultHasher::new();
        fs::read(self.package.join("build_version.cc"))?.hash(&mut hasher);
        run(Command::new(compiler.path()).arg("--version"))?.hash(&mut hasher);
        variable("TARGET")?.hash(&mut hasher);
        compiler.args().hash(&mut hasher);
        self.units.hash(&mut hasher);
        include_str!("arc4random.c").hash(&mut hasher);
        Ok(format!("{:016x}", hasher.finish()))
    }

    /// Writes `librocksdb.a` last, so that its presence marks a complete directory.
    fn compile(&self, directory: &Path) -> Result<()> {
        let scratch = directory.join("objects");
        fs::create_dir_all(&scratch)?;
        let objects: Vec<PathBuf> = (0..self.units.len())
            .map(|index| scratch.join(format!("{index}.o")))
            .collect();
        let next = AtomicUsize::new(0);
        let work = || loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(unit) = self.units.get(index) else {
                return Result::Ok(());
            };
            self.compile_unit(unit, &objects[index])?;
        };
        thread::scope(|scope| {
            let workers: Vec<_> = (0..jobs()).map(|_| scope.spawn(work)).collect();
            workers
                .into_iter()
                .try_for_each(|worker| worker.join().expect("a worker does not panic"))
        })?;

        self.add_runtime(directory, &scratch)?;
        let archive = scratch.join("librocksdb.a");
        let mut archiver = self.build.get_archiver();
        run(archiver.arg("crs").arg(&archive).args(&objects))?;
        // Cargo would take a file that is newer than this run's start for a change.
        File::open(&archive)?.set_modified(UNIX_EPOCH)?;
        fs::rename(archive, directory.join("librocksdb.a"))?;
        fs::remove_dir_all(scratch)
    }

    /// Keeps the object of an interrupted build, whose compilers may still be running.
    fn compile_unit(&self, text: &str, object: &Path) -> Result<()> {
        if object.exists() {
            return Ok(());
        }
        let source = object.with_extension("cc");
        let partial = object.with_extension(process::id().to_string());
        fs::write(&source, text)?;
        let mut command = self.build.get_compiler().to_command();
        for path in ["", "include", "third-party/gtest-1.8.1/fused-src"] {
            command
                .arg("-I")
                .arg(self.package.join("rocksdb").join(path));
        }
        command.arg("-I").arg(variable("DEP_LZ4_INCLUDE")?);
        run(command.arg("-c").arg(source).arg("-o").arg(&partial))?;
        fs::rename(partial, object)
    }

    /// Copies the compiler's `libstdc++.a`, if it has one. The linker searches this directory
    /// first, so the binaries do not need the host's shared library.
    fn add_runtime(&self, directory: &Path, scratch: &Path) -> Result<()> {
        let compiler = self.build.get_compiler();
        let found = run(Command::new(compiler.path()).arg("-print-file-name=libstdc++.a"))?;
        let Ok(runtime) = fs::read(found.trim()) else {
            return Ok(());
        };
        let copy = directory.join("libstdc++.a");
        fs::write(&copy, runtime)?;
        let object = scratch.join("arc4random.o");
        let arguments = "-x c -O2 -fPIC -c native/arc4random.c -o".split(' ');
        run(Command::new(compiler.path()).args(arguments).arg(&object))?;
        run(self.build.get_archiver().arg("rs").arg(copy).arg(object)).map(drop)
    }
}

/// Assigns a source to a unity file. The groups take a similar time and memory to compile.
fn group(source: &str) -> usize {
    match source.split('/').collect::<Vec<_>>()[..] {
        ["utilities", ..] => 0,
        ["db", "db_impl", ..] | ["db", "c.cc"] => 1,
        ["db", "wide", ..] => 2,
        ["db", file] if file < "m" => 2,
        ["db", _] => 3,
        ["table", ..] => 4,
        ["db" | "memtable" | "options", ..] => 5,
        _ => 6,
    }
}

/// Locks `rocksdb` in the Makefile's target directory, or in this build's own output directory if
/// the other is not writable.
fn lock_cache() -> Result<(PathBuf, File)> {
    let target = match env::var_os("CARGO_TARGET_DIR") {
        Some(path) => Some(
            Path::new(&variable("CARGO_MANIFEST_DIR")?)
                .join("../..")
                .join(path),
        ),
        None => env::home_dir().map(|home| home.join(".cache/holdfast-target")),
    };
    let lock_in = |parent: PathBuf| -> Result<_> {
        let cache = parent.join("rocksdb");
        fs::create_dir_all(&cache)?;
        let lock = File::create(cache.join("lock"))?;
        lock.lock()?;
        Ok((cache, lock))
    };
    match target.map(lock_in) {
        Some(Ok(locked)) => Ok(locked),
        _ => lock_in(variable("OUT_DIR")?.into()),
    }
}

/// Returns cargo's number of jobs, or fewer if their compilers would not fit in memory.
fn jobs() -> usize {
    let number_after = |path: &str, label: &str| -> Option<usize> {
        let text = fs::read_to_string(path).ok()?;
        let (_, rest) = text.split_once(label)?;
        rest.split_whitespace().next()?.parse().ok()
    };
    let limits = [
        env::var("NUM_JOBS").ok().and_then(|jobs| jobs.parse().ok()),
        number_after("/proc/meminfo", "MemAvailable:").map(|kib| kib / (JOB_BYTES >> 10)),
        number_after("/sys/fs/cgroup/memory.max", "").map(|bytes| bytes / JOB_BYTES),
    ];
    limits.into_iter().flatten().min().unwrap_or(1).max(1)
}

/// Returns the command's standard output. Its errors go to cargo.
fn run(command: &mut Command) -> Result<String> {
    match command.stderr(process::Stdio::inherit()).output() {
        Ok(output) if output.status.success() => Ok(String::from_utf8_lossy(&output.stdout).into()),
        Ok(output) => Err(Error::other(format!("{command:?}: {}", output.status))),
        Err(error) => Err(Error::other(format!(
            "{command:?}: {error}; RocksDB needs a C++ compiler, such as g++"
        ))),
    }
}

fn variable(name: &str) -> Result<String> {
    env::var(name).map_err(|error| Error::other(format!("{name}: {error}")))
}
