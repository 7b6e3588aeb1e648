//! The real NVRTC, which needs no GPU to compile.

use std::collections::BTreeSet;

use super::*;
use crate::blocks::fused;
use crate::norm::kernels::{Element, kernel_names};
use crate::views;

/// The 65,536 registers of a multiprocessor, shared by the 512 threads of a block.
const REGISTERS: u32 = 128;
/// In 16 bits these have a multiprocessor to themselves. Of all others it must hold two blocks.
const LARGE: [&str; 2] = ["gradient_sums_wide", "input_gradient_wide"];
const CUDA_12: Option<CudaRelease> = Some(CudaRelease(12_060));
const CUDA_13: Option<CudaRelease> = Some(CudaRelease(13_000));

fn libtorch() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../.python/torch/lib")
}

fn real() -> Option<Nvrtc> {
    let libtorch = libtorch();
    if places(&libtorch, COMPILER, CUDA_13).is_empty() {
        println!("skipped: no NVRTC beside {}", libtorch.display());
        return None;
    }
    Some(Nvrtc::beside(&libtorch, CUDA_13).unwrap())
}

/// Returns the compiler's log from its report on this kernel on.
fn without_spills<'a>(log: &'a str, kernel: &str) -> &'a str {
    let (_, about) = log
        .split_once(&format!("Function properties for {kernel}\n"))
        .expect(log);
    let memory = about.lines().next().unwrap();
    assert!(
        memory.ends_with(" 0 bytes stack frame, 0 bytes spill stores, 0 bytes spill loads"),
        "{kernel}: {log}"
    );
    about
}

fn fits_the_registers(element: Element, architectures: &[u32]) {
    let Some(nvrtc) = real() else { return };
    for &architecture in architectures {
        let Compiled { image, log } = nvrtc.compile(element.source(), Capability(architecture)).unwrap();
        assert!(image.starts_with(b"\x7fELF"));
        for name in kernel_names() {
            let about = without_spills(&log, &name);
            let is_large = element != Element::Float32 && LARGE.contains(&name.as_str());
            let n_blocks = if is_large { 1 } else { 2 };
            let (_, used) = about.split_once("Used ").expect(about);
            let (n_registers, _) = used.split_once(" registers").expect(used);
            assert!(
                n_blocks * n_registers.parse::<u32>().unwrap() <= REGISTERS,
                "{name} for sm_{architecture}: {n_registers} registers"
            );
        }
        assert!(!log.contains("warning"), "{log}");
    }
}

#[test]
fn the_kernels_for_norms_fit_the_registers_without_spills() {
    fits_the_registers(Element::Bfloat16, &[90]);
}

mod soak {
    use super::*;

    #[test]
    fn the_kernels_for_norms_fit_the_registers_of_every_architecture_without_spills() {
        // Turing to Blackwell. Of these, only Turing needs float16.
        let architectures = [75, 80, 86, 89, 90, 100, 120];
        fits_the_registers(Element::Bfloat16, &architectures);
        fits_the_registers(Element::Float32, &architectures);
        fits_the_registers(Element::Float16, &[75]);
    }
}

#[test]
fn the_kernels_for_sums_compile_for_the_oldest_and_the_newest_architecture() {
    let Some(nvrtc) = real() else { return };
    for architecture in [75, 120] {
        let Compiled { log, .. } = nvrtc.compile(fused::SOURCE, Capability(architecture)).unwrap();
        assert_eq!(log.matches(" 0 bytes spill stores").count(), 3, "{log}");
        assert!(!log.contains("warning"), "{log}");
    }
}

/// Returns the instructions whose rounding may differ from the loader's: fused multiply-adds, and the products that the
/// assembler may still fuse, because they name no rounding.
fn fusing_instructions(ptx: &[u8]) -> BTreeSet<&str> {
    let ptx = str::from_utf8(ptx).unwrap();
    assert!(
        ptx.contains(".entry view_finish") && ptx.contains("div.rn.f32"),
        "{ptx}"
    );

    let fuses = |word: &&str| {
        let is_float = word.ends_with(".f32") || word.ends_with(".f64");
        let is_unrounded_product = word.starts_with("mul.") && !word.starts_with("mul.rn.");
        is_float && (word.starts_with("fma.") || word.starts_with("mad.") || is_unrounded_product)
    };
    ptx.split_whitespace().filter(fuses).collect()
}

/// The views are bit-identical to the loader's only if each product is rounded by itself. Few pixels would show the difference.
#[test]
fn the_kernels_for_views_have_no_fused_multiply_add_and_no_spills() {
    let Some(mut nvrtc) = real() else { return };
    // `compile` then returns PTX instead of machine code, with the options that a trainer uses.
    let library = OpenLibrary::open(&places(&libtorch(), COMPILER, CUDA_13), Scope::Own).unwrap();
    // SAFETY: in nvrtc.h, these functions have the types of those that they replace.
    unsafe {
        nvrtc.functions.image_size = library.function("nvrtcGetPTXSize").unwrap();
        nvrtc.functions.image = library.function("nvrtcGetPTX").unwrap();
    }

    for (element, architecture) in [
        (Element::Float16, 75),
        (Element::Bfloat16, 90),
        (Element::Float32, 120),
    ] {
        let Compiled { image, log } = nvrtc
            .compile(views::source(element), Capability(architecture))
            .unwrap();
        assert_eq!(fusing_instructions(&image), BTreeSet::new(), "sm_{architecture}");

        // Few crops shrink so much that they need the other one.
        for name in views::KERNELS.into_iter().filter(|name| *name != "view_crop_far") {
            without_spills(&log, name);
        }
        assert!(!log.contains("warning"), "{log}");
    }

    // With plain products, the compiler does fuse.
    let source = views::source(Element::Float32);
    let text = &format!("#define __fmul_rn(a, b) ((a) * (b))\n{}", source.text);
    let fused = nvrtc.compile(Source { text, ..source }, Capability(90)).unwrap();
    assert!(fusing_instructions(&fused.image).contains("fma.rn.f32"));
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

/// Compiles a library that refuses all work, and gives its own path as the reason.
fn refusing_library(path: &Path) {
    let refusing =
        "CreateProgram CompileProgram GetProgramLogSize GetProgramLog GetCUBINSize GetCUBIN DestroyProgram";
    let mut text = format!("const char* nvrtcGetErrorString() {{ return {path:?}; }}");
    for name in refusing.split(' ') {
        text += &format!("int nvrtc{name}() {{ return 1; }}");
    }
    let source = path.with_file_name("source.cpp");
    std::fs::create_dir_all(path.parent().unwrap()).unwrap();
    std::fs::write(&source, format!("extern \"C\" {{ {text} }}")).unwrap();
    let mut compiler = std::process::Command::new("sh");
    compiler.args(["-c", "exec ${CXX:-c++} -shared -fPIC \"$0\" -o \"$1\""]);
    assert!(compiler.arg(source).arg(path).status().unwrap().success());
}

#[test]
fn of_two_installed_releases_that_of_libtorch_is_used() {
    let packages = std::env::temp_dir().join(format!("m2t-nvrtc-{}", std::process::id()));
    let libtorch = packages.join("torch/lib");
    std::fs::create_dir_all(&libtorch).unwrap();
    let releases = [
        (
            CUDA_12,
            "cuda_nvrtc/lib/libnvrtc.so.12",
            "cuda_nvrtc/lib/libnvrtc-builtins.so.12.6",
        ),
        (
            CUDA_13,
            "cu13/lib/libnvrtc.so.13",
            "cu13/lib/libnvrtc-builtins.so.13.0",
        ),
    ];
    let path = |file: &str| libtorch.join("../../nvidia").join(file);
    for (_, compiler, builtins) in releases {
        refusing_library(&path(compiler));
        std::fs::copy(path(compiler), path(builtins)).unwrap();
    }
    // Nothing is preloaded here, because it would replace parts of the real NVRTC in the other tests.
    for (runtime, compiler, builtins) in releases {
        assert_eq!(places(&libtorch, BUILTINS, runtime), [path(builtins)]);
        let nvrtc = Nvrtc::open(&places(&libtorch, COMPILER, runtime)).unwrap();
        let refusal = nvrtc.compile(Element::Float32.source(), Capability(70));
        let refusal = refusal.unwrap_err().to_string();
        assert!(refusal.ends_with(compiler), "{refusal}");
    }
    assert_eq!(places(&libtorch, COMPILER, None).len(), 2);
    assert_eq!(of_system(CUDA_12), [PathBuf::from("libnvrtc.so.12")]);
    std::fs::remove_dir_all(packages).unwrap();
}
