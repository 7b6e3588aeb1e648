//! NCCL libraries that are missing, wrong or of an unsupported release.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;

use m2t_torch::collective::Nccl;
use m2t_torch::collective::nccl::{Library, NVLS_VARIABLE, NcclBackend, PATH_VARIABLE, UniqueId, Version};

use super::fake::{Fake, PATIENT};

fn refusal(places: &[PathBuf]) -> String {
    Library::open(places)
        .map(|library| library.version())
        .unwrap_err()
        .to_string()
}

#[test]
fn a_missing_nccl_is_an_error_that_says_what_to_do() {
    let error = refusal(&["/nowhere/libnccl.so.2".into()]);
    assert!(
        error.starts_with("cannot load NCCL: /nowhere/libnccl.so.2: cannot open shared object file"),
        "{error}"
    );
    assert!(
        error.ends_with("install nvidia-nccl-cu13 beside torch, or set M2T_NCCL=/path/libnccl.so.2"),
        "{error}"
    );
}

#[test]
fn a_library_that_is_not_nccl_is_refused_by_the_function_it_lacks() {
    let fake = Fake::new();
    let error = refusal(&[fake.path("libcuda.so.1")]);
    assert!(
        error.contains("libcuda.so.1 has no function ncclGetVersion: it is another library"),
        "{error}"
    );
}

#[test]
fn bad_releases_are_refused_by_their_number() {
    let fake = Fake::new();
    fake.tell(&["ncclGetVersion * value 22804"]);
    let path = fake.path("libnccl.so.2");
    let error = refusal(std::slice::from_ref(&path));
    let expected = format!(
        "NCCL 2.28.4 ({}) may hang or crash when a group is aborted",
        path.display()
    );
    assert!(error.starts_with(&expected), "{error}");
    assert!(
        error.contains("nvidia-nccl-cu13==2.28.9") && error.contains("M2T_NCCL="),
        "{error}"
    );
    fake.tell(&["ncclGetVersion * value 22605"]);
    assert!(refusal(&[path]).contains("is older than 2.27.0"));
    fake.tell(&["ncclGetVersion * value 22809"]);
    assert_eq!(fake.library().version(), Version(22_809));
}

#[test]
fn a_library_calls_its_own_functions_beside_the_nccl_of_libtorch() {
    let fake = Fake::new();
    fake.driver().unwrap();
    assert_eq!(fake.library().version(), Version(23_004));
}

#[test]
fn an_id_that_cannot_be_made_says_why() {
    let fake = Fake::new();
    fake.tell(&["ncclGetUniqueId * fail 2"]);
    let error = fake.library().fresh_id().unwrap_err().to_string();
    assert_eq!(
        error,
        "NCCL: ncclGetUniqueId: an error of the fake: no more is known"
    );
}

/// Runs this test again as a separate process, with the variables set.
#[test]
fn the_environment_names_the_library() {
    if crate::is_running_again() {
        match Library::load() {
            Ok(library) => println!("loaded {}", library.version()),
            Err(error) => println!("refused: {error}"),
        }
        return;
    }
    let fake = Fake::new();
    let run = |nvls: Option<&str>| {
        let mut again = Command::new("env");
        again
            .args(crate::this_test_again())
            .env(PATH_VARIABLE, fake.path("libnccl.so.2"))
            .env_remove(NVLS_VARIABLE);
        let output = again
            .envs(nvls.map(|value| (NVLS_VARIABLE, value)))
            .output()
            .unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(run(Some("0")).contains("loaded 2.30.4"));
    for nvls in [None, Some("1")] {
        let said = run(nvls);
        assert!(
            said.contains("refused: this process must be started with NCCL_NVLS_ENABLE=0"),
            "{said}"
        );
    }
}

#[test]
fn a_real_nccl_is_opened_and_fails_in_words_without_a_gpu() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../.python/nvidia/nccl/lib/libnccl.so.2");
    if !path.is_file() {
        println!("skipped: no NCCL at {}", path.display());
        return;
    }
    let library = Arc::new(Library::open(&[path]).unwrap());
    assert!(library.version() >= Version(22_700), "{}", library.version());
    let id = library.fresh_id().unwrap();
    assert_eq!(id.to_string().parse::<UniqueId>().unwrap(), id);
    assert_ne!(library.fresh_id().unwrap(), id);
    let fake = Fake::new();
    let backend = NcclBackend {
        library,
        ..fake.backend()
    };
    // NCCL does not use the fake driver. On a machine with a GPU, the group connects.
    let group = Nccl::start_connecting(&backend, id, (0, 1), PATIENT).unwrap();
    match group.wait_connected() {
        Ok(()) => println!("this machine has a GPU"),
        Err(error) => assert!(
            error.to_string().starts_with("NCCL: ncclCommInitRankConfig: "),
            "{error}"
        ),
    }
}
