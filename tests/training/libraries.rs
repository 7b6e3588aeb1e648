//! Which libraries a trainer loads, for each source of its libtorch and each kind of `LD_LIBRARY_PATH`.

use std::collections::BTreeSet;
use std::env::consts::ARCH;
use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::Command;

use m2t_set_up::torch_release;
use tempfile::TempDir;
use testbed::{Binaries, FakeGpus, Process, python};

use crate::fixture::{SMALL, options};

/// Its own libraries, and where they lie in the folder that has `torch`.
const OWN: [&str; 9] = [
    "torch/lib/libtorch_cpu.so",
    "torch/lib/libtorch_cuda.so",
    "torch/lib/libc10.so",
    "torch/lib/libgomp.so.1",
    "nvidia/cu13/lib/libcudart.so.13",
    "nvidia/cu13/lib/libcublas.so.13",
    "nvidia/cu13/lib/libcusparse.so.12",
    "nvidia/cu13/lib/libnvJitLink.so.13",
    "nvidia/nccl/lib/libnccl.so.2",
];

/// Lays out a clone and a package, the three sources of libtorch, and a folder for each environment. As in NVIDIA's wheel,
/// cuSPARSE has a `DT_RUNPATH`, and needs a function that an older nvJitLink lacks.
const LAY_OUT: &str = r#"
set -eu
mkdir -p clone/target/release clone/.libtorch && cd clone/.libtorch
mkdir -p torch/lib nvidia/cu13/lib nvidia/nccl/lib
cp "$LIBTORCH"/version.py torch
cp "$LIBTORCH"/lib/lib{c10,c10_cuda,torch,torch_cpu,torch_cuda,torch_nvshmem,caffe2_nvrtc}.so "$LIBTORCH"/lib/libgomp* torch/lib
cp "$STAND_IN"/libfake_operators.so torch/lib
cp "$STAND_IN"/libnccl.so.2 nvidia/nccl/lib
cd nvidia/cu13/lib
cp "$LIBTORCH"/../nvidia/cu13/lib/lib{cudart,cupti}.so.13 "$STAND_IN"/lib{cublas*,cudnn,cuf*,curand,cusolver,cusparseLt,nvrtc,nvshmem_host}.so.* .
echo 'void newer(void) {}' | cc -shared -x c - -o libnvJitLink.so.13 -Wl,-soname,libnvJitLink.so.13
echo 'void newer(void); void call(void) { newer(); }' | cc -shared -fPIC -x c - -x none libnvJitLink.so.13 -o libcusparse.so.12 \
    -Wl,--default-symver,-soname,libcusparse.so.12,--enable-new-dtags,-rpath,'$ORIGIN'
cd "$ROOT"

cp "$PROGRAMS"/m2t{,-coordinator,-worker,-trainer} clone/target/release
"$LAY_OUT" "$PROGRAMS" package
mkdir -p venv/lib/python3.12 "$PRIVATE"
cp -al clone/.libtorch venv/lib/python3.12/site-packages
cp -al clone/.libtorch "$PRIVATE/cu130"
touch "$PRIVATE/cu130/m2t-files.txt"
ln -s cu130 "$PRIVATE/current"

mkdir plain driver plugin other-torch older-cuda broken-driver
cp "$STAND_IN"/libcuda.so.1 driver
ln -s libcuda.so.1 driver/libnvidia-ml.so.1
ln -s "$ROOT"/driver/libcuda.so.1 clone/.libtorch/torch/lib/libnvidia-ml.so.1
cc -shared -x c /dev/null -o plugin/libnccl-net.so
for file in clone/.libtorch/torch/lib/*.so clone/.libtorch/torch/lib/libgomp*; do cp plugin/libnccl-net.so "other-torch/${file##*/}"; done
for file in clone/.libtorch/nvidia/*/lib/*; do cp plugin/libnccl-net.so "older-cuda/${file##*/}"; done
head -c 40 driver/libcuda.so.1 >broken-driver/libcuda.so.1
"#;

#[derive(Clone, Copy, Debug)]
enum Source {
    Clone,
    Environment,
    PrivateCopy,
}

struct Machine {
    folder: TempDir,
}

#[test]
fn a_package_trains_with_its_own_libraries_beside_an_older_cuda_and_warns_of_a_broken_driver() {
    let Some(machine) = Machine::new() else { return };
    machine.assert_trains_on_gpu(Source::PrivateCopy, "older-cuda", None);
    machine.assert_warns(Source::Clone, "m2t doctor");
}

mod soak {
    use super::*;

    #[test]
    fn every_libtorch_trains_with_its_own_libraries_and_the_users_driver_or_warns() {
        let Some(machine) = Machine::new() else { return };
        let silent = TcpListener::bind("127.0.0.1:0").unwrap();
        let worker = format!(
            "m2t-worker --coordinator {} --insecure",
            silent.local_addr().unwrap()
        );

        // Each has the folder in `LD_LIBRARY_PATH`, and a library that must come from there.
        for (source, environment, from_user) in [
            (Source::Clone, "plain", None),
            (Source::Clone, "other-torch", None),
            (Source::Environment, "plugin", Some("libnccl-net.so")),
            (Source::PrivateCopy, "driver", Some("libcuda.so.1")),
        ] {
            machine.assert_trains_on_gpu(source, environment, from_user);
            for line in [&machine.train(source, "broken-driver"), "m2t doctor", &worker] {
                machine.assert_warns(source, line);
            }
        }
    }
}

impl Machine {
    fn new() -> Option<Self> {
        let mut find_patchelf = python(Path::new("-c"))?;
        find_patchelf.arg("import sys; print(*(f'{folder}/bin' for folder in sys.path), sep=':')");
        let tools = String::from_utf8(find_patchelf.output().unwrap().stdout).unwrap();

        let folder = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let machine = Self { folder };
        testbed::copy_photographs(
            "--classes 2 --train-per-class 3 --val-per-class 3 --pixels 16",
            &machine.path("images"),
        );
        let gpus = FakeGpus::new(machine.path("gpus"));
        let operators = gpus.command(Path::new("printenv")).arg("M2T_TORCH_CUDA").output();
        let operators = String::from_utf8(operators.unwrap().stdout).unwrap();

        let mut script = Command::new("bash");
        script.args(["-c", LAY_OUT]).current_dir(machine.path(""));
        script
            .env(
                "PATH",
                format!("{}:{}", std::env::var("PATH").unwrap(), tools.trim()),
            )
            .env("ROOT", machine.path(""))
            .env("STAND_IN", Path::new(&operators).with_file_name(""))
            .env("PROGRAMS", Binaries::get().path("m2t").with_file_name(""))
            .env(
                "PRIVATE",
                machine.libtorch(Source::PrivateCopy).with_file_name(""),
            )
            .env(
                "LAY_OUT",
                concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/release/lay-out.sh"),
            );
        Process::start("bash", &mut script).expect_exit(0);
        Some(machine)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.folder.path().canonicalize().unwrap().join(name)
    }

    /// Returns the folder that has `torch` and `nvidia`.
    fn libtorch(&self, source: Source) -> PathBuf {
        match source {
            Source::Clone => self.path("clone/.libtorch"),
            Source::Environment => self.path("venv/lib/python3.12/site-packages"),
            Source::PrivateCopy => self.path(&format!("data/m2t/libtorch-{}-{ARCH}/cu130", torch_release())),
        }
    }

    fn command(&self, source: Source, environment: &str, line: &str) -> Command {
        let (program, arguments) = line.split_once(' ').unwrap();
        let folder = match source {
            Source::Clone => "clone/target/release",
            Source::Environment | Source::PrivateCopy => "package/bin",
        };

        let mut command = Command::new(self.path(folder).join(program));
        command
            .args(arguments.split_whitespace())
            .current_dir(self.path(""));
        command.env_clear().envs([
            ("PATH", PathBuf::from("/usr/bin:/bin")),
            ("HOME", self.path("")),
            ("XDG_DATA_HOME", self.path("data")),
            ("LD_LIBRARY_PATH", self.path(environment)),
        ]);
        if matches!(source, Source::Environment) {
            command.env("VIRTUAL_ENV", self.path("venv"));
        }
        command
    }

    fn train(&self, source: Source, environment: &str) -> String {
        let sets = options(&format!("{SMALL} steps=1 batch=4")).join(" ");
        let data = self.path("images/train");
        format!(
            "m2t train --listen 127.0.0.1:0 --output {source:?}-{environment} -f 8x_v100_100e --world 1 {sets} --data {}",
            data.display()
        )
    }

    fn assert_trains_on_gpu(&self, source: Source, environment: &str, from_user: Option<&str>) {
        let case = format!("{source:?} with {environment}");
        let records = self.path(&case);
        fs::create_dir(&records).unwrap();

        // The stand-in must be preloaded. With its full path, it stands for a driver that the system's cache lists.
        let driver = match environment {
            "driver" => PathBuf::from("libcuda.so.1"),
            _ => self.path("driver/libcuda.so.1"),
        };
        let mut train = self.command(source, environment, &self.train(source, environment));
        train
            .env("LD_PRELOAD", driver)
            .env(
                "M2T_TORCH_CUDA",
                self.libtorch(source).join("torch/lib/libfake_operators.so"),
            )
            .envs([("FAKE_GPU_COUNT", "1"), ("LD_DEBUG", "libs")])
            .env("FAKE_GPU_FOLDER", &records)
            .env("LD_DEBUG_OUTPUT", records.join("loader"));
        fs::write(records.join("gpu0.operators"), "").unwrap();

        let mut m2t = Process::start(&case, &mut train);
        m2t.expect_exit(0);
        let operators = fs::read_to_string(records.join("gpu0.operators")).unwrap();
        assert!(
            operators.contains("convolution_backward"),
            "{case}: {}",
            m2t.output()
        );

        let loaded = loaded_libraries(&records);
        let own = OWN.map(|library| self.libtorch(source).join(library));
        let of_user = from_user.map(|name| self.path(environment).join(name));
        for expected in own.iter().chain(&of_user) {
            let namesakes = loaded
                .iter()
                .filter(|path| path.file_name() == expected.file_name());
            assert_eq!(Vec::from_iter(namesakes), [expected], "{case}");
        }
    }

    fn assert_warns(&self, source: Source, line: &str) {
        let program = Process::start(line, &mut self.command(source, "broken-driver", line));
        program.wait_for_text("broken-driver/libcuda.so.1: file too short");
        program.wait_for_text("first in LD_LIBRARY_PATH");
    }
}

/// Returns the libraries that any process has initialised, by the loader's logs in `folder`.
fn loaded_libraries(folder: &Path) -> BTreeSet<PathBuf> {
    let mut loaded = BTreeSet::new();
    for file in fs::read_dir(folder).unwrap() {
        let log = fs::read(file.unwrap().path()).unwrap();
        for line in String::from_utf8_lossy(&log).lines() {
            let library = line.split_once("calling init: ").map(|(_, path)| Path::new(path));
            loaded.extend(library.and_then(|path| path.canonicalize().ok()));
        }
    }
    loaded
}
