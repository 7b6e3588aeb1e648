//! The real NVRTC, which needs no GPU to compile.

use super::*;
use crate::norm::kernels::{Element, kernel_names};

/// Turing to Blackwell.
const ARCHITECTURES: [u32; 7] = [75, 80, 86, 89, 90, 100, 120];

fn real() -> Option<Nvrtc> {
    let libtorch = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../.python/torch/lib");
    if places(&libtorch, "libnvrtc.so.").is_empty() {
        println!("skipped: no NVRTC beside {}", libtorch.display());
        return None;
    }
    Some(Nvrtc::beside(&libtorch).unwrap())
}

fn compiles_without_spills(element: Element) {
    let Some(nvrtc) = real() else { return };
    for architecture in ARCHITECTURES {
        let Compiled { image, log } = nvrtc.compile(element.source(), Capability(architecture)).unwrap();
        assert!(image.starts_with(b"\x7fELF"));
        for name in kernel_names() {
            let (_, about) = log
                .split_once(&format!("Function properties for {name}\n"))
                .expect(&log);
            let memory = about.lines().next().unwrap();
            assert!(
                memory.ends_with(" 0 bytes stack frame, 0 bytes spill stores, 0 bytes spill loads"),
                "{name} for sm_{architecture}: {memory}"
            );
        }
        assert!(!log.contains("warning"), "{log}");
    }
}

#[test]
fn the_kernels_for_bfloat16_compile_for_every_architecture_without_spills() {
    compiles_without_spills(Element::Bfloat16);
}

#[test]
fn the_kernels_for_float32_compile_for_every_architecture_without_spills() {
    compiles_without_spills(Element::Float32);
}

#[test]
fn an_unknown_architecture_and_a_wrong_source_are_errors_in_the_compilers_words() {
    let Some(nvrtc) = real() else { return };
    let source = Element::Float32.source();
    let error = nvrtc.compile(source, Capability(999)).unwrap_err().to_string();
    assert!(error.contains("--gpu-architecture"), "{error}");
    let text = "int x = nonsense;";
    let error = nvrtc
        .compile(Source { text, ..source }, Capability(80))
        .unwrap_err();
    assert!(error.to_string().contains("norm_kernels.cu(1): error"), "{error}");
}
