//! `dtype`, `cpu_kernels`, `reduction`, `run.mixed_arithmetic`, `run.elastic`, and the threads of trainers and loaders.

use crate::recipe::TeacherStatistics;
use crate::recipe::draft::Draft;

pub(super) fn apply(draft: &mut Draft<'_>) {
    choose_arithmetic(draft);
    choose_elastic(draft);
    choose_threads(draft);
    follow_loader_threads(draft);
}

fn choose_arithmetic(draft: &mut Draft<'_>) -> Option<()> {
    let processor = draft.automatic()?.devices.processor;
    draft.choose(
        "dtype",
        processor.fastest_dtype(),
        "for the devices' instructions",
    );

    if !processor.is_gpu() {
        draft.choose("cpu_kernels", "m2t", "they are faster");
    }
    if processor.is_gpu() && draft.get("run.deterministic") != Some(true) {
        draft.choose("reduction", "float", "exact sums gain GPUs no equal bits");
    }

    draft.choose(
        "run.mixed_arithmetic",
        "allow",
        "so that the run continues on other hardware",
    );
    Some(())
}

/// GPUs are not bit-reproducible unless the run is deterministic, so fixed ranks would only cost speed.
fn choose_elastic(draft: &mut Draft<'_>) -> Option<()> {
    let is_gpu = draft.automatic()?.devices.processor.is_gpu();
    let is_deterministic: bool = draft.get("run.deterministic")?;
    let statistics: TeacherStatistics = draft.get("teacher_statistics")?;

    if is_gpu && draft.facts.begun.is_none() && !is_deterministic && statistics == TeacherStatistics::Global {
        draft.choose("run.elastic", true, "so that a lost GPU costs only its share");
    }
    Some(())
}

fn choose_threads(draft: &mut Draft<'_>) -> Option<()> {
    let devices = draft.automatic()?.devices;
    if !devices.processor.is_gpu() {
        let reason = "for the cores of a device";
        draft.choose("threads_per_device", devices.n_cores.min(1024), reason);
        draft.choose("run.loader_threads", (devices.n_cores / 2).clamp(1, 32), reason);
        draft.choose("run.more_loader_threads", false, reason);
    }
    Some(())
}

/// The user's number of loader threads holds on every machine.
fn follow_loader_threads(draft: &mut Draft<'_>) -> Option<()> {
    let n_threads = draft.users("run.loader_threads")?;
    let reason = format!("follows run.loader_threads = {n_threads}");
    draft.follow("run.more_loader_threads", false, &reason);
    Some(())
}
