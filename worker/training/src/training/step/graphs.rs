//! Replays the passes of a slice as a CUDA graph, so that the GPU does not wait for the host to launch a thousand kernels.
//!
//! ```text
//! Eager ── some steps, and room ──► Captured ── a later step's results equal the eager ones ──► Trusted
//!   └──────────── no room ──► Refused ◄── they differ ──┘
//! ```
//! Only the passes are captured: they change no state, and have no collective operation. Verified steps compute eagerly, so they would
//! not notice a graph that repeats an old number. The comparison in a later step does.
//!
//! A graph has memory of its own. A GPU gets one only if that leaves room for an eager pass, which checks and evaluations need. A
//! pass that fills more of the card takes so long that its launches hardly matter.

use std::collections::BTreeMap;

use itertools::izip;
use m2t_common::Step;
use m2t_common::recipe::RunConfig;
use m2t_encoder::progress;
use m2t_torch::TorchError;
use m2t_torch::graph::Graph;
use m2t_torch::memory;
use m2t_torch::stream::Moment;
use tch::{Kind, Tensor};

use super::pass::{Operands, Pass};
use crate::link::mark::Mark;
use crate::training::objective::SliceOutput;
use crate::training::reduction::StepError;
use crate::training::reduction::buckets::FilledBucket;

/// The first steps search for algorithms and upload constants, and the loss scale of float16 falls in them.
const N_EAGER_STEPS: u64 = 4;
/// The free memory, in peaks of a pass: the graph's, an eager pass beside it, and as much for fragments and the comparison.
const ROOM: u64 = 3;
/// The largest relative difference of a result, unless the run is deterministic. Atomic additions in 16 bits explain less, and
/// other images differ by more than 1.
const TOLERANCE: f64 = 0.05;

/// The graphs of a device in one generation.
#[derive(Debug)]
pub struct Graphs {
    /// Set during a capture and during its comparison.
    mark: Mark,
    tolerance: f64,
    /// By [`Pass::slot`].
    slots: BTreeMap<(usize, u32), Slot>,
}

#[derive(Debug)]
struct Slot {
    /// The [`Pass::constants`] for which the stage holds.
    constants: Vec<u64>,
    /// When the stage began.
    since: Step,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    /// Has the memory that the last pass needed.
    Eager {
        n_bytes: u64,
    },
    Captured(Box<CapturedPass>),
    Trusted(Box<CapturedPass>),
    Refused,
}

#[derive(Debug)]
pub(super) struct CapturedPass {
    operands: Operands,
    output: SliceOutput,
    /// Each replay records their events again.
    pub(super) filled: Vec<FilledBucket>,
    pub(super) last_backward_began: Result<Moment, TorchError>,
    graph: Graph,
}

impl Graphs {
    /// Returns `None` if the recipe or an earlier failure forbids them.
    pub fn new(run: &RunConfig, mark: Mark) -> Option<Self> {
        if run.cuda_graphs && mark.is_set() {
            tell_unused("an earlier trainer of this GPU ended while it captured one");
            return None;
        }

        run.cuda_graphs.then(|| Self {
            mark,
            tolerance: if run.deterministic { 0.0 } else { TOLERANCE },
            slots: BTreeMap::new(),
        })
    }

    pub fn are_replayed(&self) -> bool {
        let mut stages = self.slots.values().map(|slot| &slot.stage);
        stages.any(|stage| matches!(stage, Stage::Trusted(_)))
    }

    /// Returns the graph that computes `pass`, if it has one. It may overwrite the gradient of the pass, and changes nothing else.
    pub(super) fn prepare(
        &mut self,
        pass: &Pass<'_>,
        operands: &Operands,
    ) -> Result<Option<&CapturedPass>, StepError> {
        let constants = pass.constants();
        let known = self.slots.remove(&pass.slot());
        let mut slot = known.filter(|slot| slot.constants == constants).unwrap_or(Slot {
            constants,
            since: pass.step,
            stage: Stage::Eager { n_bytes: 0 },
        });

        slot.stage = match slot.stage {
            Stage::Eager { n_bytes } if pass.step.0 >= slot.since.0 + N_EAGER_STEPS => {
                slot.since = pass.step;
                self.marked(|| self.capture(pass, operands, n_bytes))?
            }
            Stage::Captured(captured) if pass.step > slot.since => {
                self.marked(|| self.compare(captured, pass, operands))?
            }
            unchanged => unchanged,
        };

        Ok(match &self.slots.entry(pass.slot()).or_insert(slot).stage {
            Stage::Trusted(captured) => Some(captured),
            _ => None,
        })
    }

    /// Runs an eager pass, and notes its memory.
    pub(super) fn measure<T>(&mut self, pass: &Pass<'_>, run: impl FnOnce() -> T) -> Result<T, TorchError> {
        match self.slots.get_mut(&pass.slot()).map(|slot| &mut slot.stage) {
            Some(Stage::Eager { n_bytes }) => {
                let (result, peak) = memory::peak_of(pass.device(), run)?;
                *n_bytes = peak;
                Ok(result)
            }
            _ => Ok(run()),
        }
    }

    fn marked(&self, work: impl FnOnce() -> Result<Stage, StepError>) -> Result<Stage, StepError> {
        let _long = progress::long_call();
        self.mark.set();
        let stage = work().map_err(|error| match error {
            StepError::Collective(cause) => StepError::Graph(cause),
            other => other,
        })?;
        self.mark.clear();
        Ok(stage)
    }

    fn capture(&self, pass: &Pass<'_>, operands: &Operands, n_bytes: u64) -> Result<Stage, StepError> {
        let device = pass.device();
        let gradient = &pass.gradient.flat;
        let n_copied = (gradient.numel() * gradient.kind().elt_size_in_bytes()) as u64;
        memory::empty_cache(device)?;
        if memory::n_free_bytes(device)? < ROOM * n_bytes + n_copied {
            tracing::info!(
                "the passes are not replayed as a CUDA graph, because the batch leaves too little memory"
            );
            return Ok(Stage::Refused);
        }

        let operands = operands.map(Tensor::copy);
        let readiness = &pass.buckets.readiness;
        let mut last_backward = None;
        let beside = self.slots.values().find_map(|slot| match &slot.stage {
            Stage::Captured(other) | Stage::Trusted(other) => Some(&other.graph),
            _ => None,
        });
        let captured = Graph::capture(device, beside, || {
            pass.run(&operands, || {
                let filled = readiness.arm();
                last_backward = Some((filled, pass.begin_last_backward()));
            })
        });
        readiness.disarm();

        let Some(((graph, output), (filled, last_backward_began))) = captured?.zip(last_backward) else {
            tell_unused("the capture ran out of memory");
            return Ok(Stage::Refused);
        };
        Ok(Stage::Captured(Box::new(CapturedPass {
            output: output?,
            filled: filled.iter().collect(),
            last_backward_began,
            operands,
            graph,
        })))
    }

    fn compare(
        &self,
        captured: Box<CapturedPass>,
        pass: &Pass<'_>,
        operands: &Operands,
    ) -> Result<Stage, StepError> {
        let gradient = &pass.gradient.flat;
        let mut expected = pass.run(operands, || {})?.tensors();
        expected.push(gradient.copy());
        let mut found = captured.replay(operands)?.tensors();
        found.push(gradient.shallow_clone());

        let norms = |(found, expected): (Tensor, Tensor)| {
            let size = expected.norm();
            Tensor::stack(&[(expected - found).norm(), size], 0).to_kind(Kind::Double)
        };
        let norms = Tensor::cat(&Vec::from_iter(izip!(found, expected).map(norms)), 0);
        let norms = Vec::<f64>::try_from(norms).map_err(TorchError::from)?;

        // After an overflow of float16, the next attempt is compared.
        if !norms.chunks(2).all(|pair| pair[1].is_finite()) {
            return Ok(Stage::Captured(captured));
        }
        if !norms.chunks(2).all(|pair| pair[0] <= self.tolerance * pair[1]) {
            tell_unused("a replay differs from the eager pass");
            return Ok(Stage::Refused);
        }

        if !self.are_replayed() {
            tracing::info!("the passes are replayed as a CUDA graph");
        }
        Ok(Stage::Trusted(captured))
    }
}

impl CapturedPass {
    /// Fills the gradient of the pass, and returns the other results in memory of their own.
    pub(super) fn replay(&self, operands: &Operands) -> Result<SliceOutput, StepError> {
        for (mut own, given) in izip!(self.operands.tensors(), operands.tensors()) {
            own.copy_(&given);
        }

        self.graph.replay().map_err(StepError::Graph)?;
        progress::made();
        Ok(self
            .output
            .map(&|result| result.to_dtype(result.kind(), false, true)))
    }
}

fn tell_unused(why: &str) {
    tracing::warn!("the passes are not replayed as a CUDA graph: {why}");
}
