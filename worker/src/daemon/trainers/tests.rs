//! How trainers are started, and how their exits are described.

use std::path::Path;

use super::*;

#[tokio::test]
async fn the_last_words_of_a_panic_are_its_message() {
    let panic = "thread 'main' panicked at src/main.rs:2:5:\nno such tensor\nstack backtrace:\n   0: core::panic\n             \
        at /rustc/library/core\n\nnote: run with `RUST_BACKTRACE=1` environment variable to display a backtrace\n";
    let abort = "terminate called after throwing an instance of 'c10::Error'\n  what():  no such tensor\n";
    let of_gpu = "m2t-trainer: cuDNN error: CUDNN_STATUS_EXECUTION_FAILED\n  what():  CUDA error: unknown error\n\
        Compile with `TORCH_USE_CUDA_DSA` to enable device-side assertions.\n";
    for (output, expected) in [
        (panic, "no such tensor"),
        (abort, "no such tensor"),
        (of_gpu, "T4 failed: CUDA error: unknown error"),
    ] {
        let last = Arc::new(Mutex::new(LastWords::default()));
        forward_output(output.as_bytes(), DeviceIndex(0), Some(Arc::clone(&last))).await;
        assert_eq!(last.lock().unwrap().reason(Some("T4")), expected);
    }
}

#[test]
fn trainers_are_started_with_nvls_off() {
    let command = command(Path::new("trainer"), Path::new("link"), None, None);
    let nvls = command
        .as_std()
        .get_envs()
        .find(|(name, _)| *name == "NCCL_NVLS_ENABLE");
    assert_eq!(nvls, Some(("NCCL_NVLS_ENABLE".as_ref(), Some("0".as_ref()))));
}

#[test]
fn only_the_trainer_of_a_gpu_is_told_of_one() {
    let gpu = GpuName::Number(3);
    let usual = [
        "run",
        "--link",
        "link",
        "--daemon-version",
        env!("CARGO_PKG_VERSION"),
    ];
    for (gpu, more) in [(Some(&gpu), &["--gpu", "3"][..]), (None, &[])] {
        let expected = [&usual, more].concat();
        let command = command(Path::new("trainer"), Path::new("link"), gpu, None);
        assert_eq!(command.as_std().get_args().collect::<Vec<_>>(), expected);
    }
}

#[test]
fn a_trainer_sees_its_own_gpu_and_the_interface_of_its_machine() {
    let (gpu, address) = (GpuName::Uuid("GPU-1".to_owned()), "127.0.0.1".parse().ok());
    let command = command(Path::new("trainer"), Path::new("link"), Some(&gpu), address);
    let environment: Vec<_> = command.as_std().get_envs().collect();
    let has = |name: &str, value: &str| environment.contains(&(name.as_ref(), Some(value.as_ref())));
    assert!(has("CUDA_VISIBLE_DEVICES", "GPU-1"));
    assert_eq!(
        has("NCCL_SOCKET_IFNAME", "=lo") && has("NCCL_SOCKET_FAMILY", "AF_INET"),
        std::env::var_os("NCCL_SOCKET_IFNAME").is_none()
    );
}

#[test]
fn an_end_is_described_by_status_and_last_words() {
    for (status, last_words, expected) in [
        (
            ExitStatus::from_raw(3 << 8),
            "",
            "the trainer of device 1 ended with exit status 3",
        ),
        (
            ExitStatus::from_raw(9),
            "",
            "the trainer of device 1 was killed by signal 9, as happens when memory runs out; \
             use fewer devices (-d), a smaller batch (-b), or a smaller run.loader_ahead",
        ),
        (
            ExitStatus::from_raw(0),
            "why",
            "the trainer of device 1 ended with exit status 0: why",
        ),
    ] {
        assert_eq!(describe(DeviceIndex(1), Ok(status), last_words), expected);
    }
    for (raw, expected) in [
        (0, ExitKind::Plain),
        (1 << 8, ExitKind::Plain),
        (15, ExitKind::Plain),
        (9, ExitKind::Killed),
        (9 << 8, ExitKind::Abnormal),
        (11, ExitKind::Abnormal),
    ] {
        assert_eq!(exit_kind(&Ok(ExitStatus::from_raw(raw))), expected, "{raw}");
    }
}
