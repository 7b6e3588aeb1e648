//! Which tests run where, in cargo's options and nextest's filters.
//!
//! The rest of the gate is defined as all that the core does not run or skips, so no test can fall between the two.

use super::results::Test;

/// Beside `-p CRATE`, it selects the features of the whole workspace. `tests/features/main.rs` explains why.
pub(crate) const FEATURES: &str = "-pm2t-features";

/// These tests run a second time, on the stand-in GPU that `M2T_TEST_GPU` names. The other tests of GPUs start their own.
pub(super) const ON_GPUS: &str = "(binary(=parity) & test(/::(float32_first_step|float16)$/)) \
    | (binary(=parity) & test(/^(resnet18|infonce|clipped)_.*::(float64|bfloat16_first_step)$/)) \
    | (package(m2t-training) & test(/^training::(resident::|.*bad_images|.*cannot_be_decoded)|on_a_gpu$/)) \
    | (package(m2t-encoder) & test(/^evaluation::tests::made_up::/))";
pub(super) const ON_GPUS_IN_SOAK: &str = "binary(=parity) | (package(/^m2t-(encoder|training)$/) & test(/^(training::(step|evaluating)|evaluation)::/))";

/// The test programs that the core builds, beside the unit tests of the libraries.
const CORE_PROGRAMS: [&str; 4] = ["cluster", "commands", "dependencies", "training"];
/// Their unit tests take long to compile, and many need Python.
const NOT_BUILT_IN_CORE: [&str; 2] = ["m2t-data", "m2t-pictures"];
/// What the core builds, but does not run.
pub(super) const NOT_IN_CORE: &str = "(binary(=cluster) & test(/^(mirror|netns|page)::/)) \
    | (binary(=commands) & !test(/^(doctor|first_hour::(published|words)|reference|wrong)::/)) \
    | (binary(=training) & !test(/^regroup::/)) \
    | (package(m2t-coordinator) & test(/^mirror::/)) \
    | (package(m2t-torch) & test(/^cuda::/)) \
    | (package(m2t-training) & test(/^process::tests::/) & !test(::published::))";

pub(super) const LEFT_TO_CI: &str = "\
`cargo xtask test --rest` runs what is left: the skipped tests, the other test programs, the linters and the check of licences.
";

pub(super) fn core_targets() -> Vec<String> {
    let mut options = vec!["--workspace".to_owned(), "--lib".to_owned()];
    options.extend(NOT_BUILT_IN_CORE.map(|name| format!("--exclude={name}")));
    options.extend(CORE_PROGRAMS.map(|name| format!("--test={name}")));
    options
}

/// Returns filters that together select what the core has left out or `skipped`.
pub(super) fn rest<'a>(skipped: impl Iterator<Item = &'a Test>) -> Vec<String> {
    let programs = CORE_PROGRAMS.map(|name| format!("binary(={name})")).join(" | ");
    let mut filters = vec![
        format!("!(kind(lib) | kind(proc-macro) | (kind(test) & ({programs})))"),
        NOT_IN_CORE.to_owned(),
    ];
    filters.extend(NOT_BUILT_IN_CORE.map(|name| format!("package(={name})")));
    filters.extend(skipped.map(|Test { program, name }| format!("binary_id(={program}) & test(={name})")));
    filters
}
