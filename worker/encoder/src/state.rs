//! The whole state of a run: what a commit changes, a checkpoint contains and a digest covers.
//!
//! It consists of the student's parameters and running statistics, the teacher's parameters and history, the
//! optimizer's buffers, the step, which determines the schedules, and in float16 the loss scale. With global statistics
//! every device has the whole state. With local ones each device has those of its own ranks, and [`State::snapshot`]
//! gathers them.

pub mod checkpoint;
pub mod frozen;
mod loss;
mod matched;
mod online_probe;
pub mod parameters;
pub mod running_statistics;

use std::sync::Arc;

use m2t_common::network::DEFINITION;
use m2t_common::recipe::{Dtype, Recipe};
use m2t_common::{Rank, Step};
use m2t_torch::collective::Collective;
use m2t_torch::stream::download;
use m2t_torch::{TorchError, bytes_of};
use m2t_weights::snapshot::{NamedBytes, Snapshot, SnapshotError, TensorType};
use m2t_weights::state_spec::StateSpec;
use m2t_weights::tensor_table::{self, StatisticsVectors, TensorEntry, TensorRow, entries};
use tch::{Device, Kind, Tensor};

use crate::model::{initial, view};

pub use crate::model::kind;
pub use frozen::{BufferPool, FrozenState};
pub use online_probe::OnlineProbe;
pub use parameters::Parameters;
pub use running_statistics::{RunningStatistics, StatisticsSet};

#[derive(Debug)]
pub struct State {
    /// Number of commits.
    pub step: Step,
    pub student: Parameters,
    /// The student's layout without the predictor.
    pub teacher: Parameters,
    /// The optimizer's buffers by name, in the layout [`StateSpec::trained`].
    pub buffers: Vec<(&'static str, Tensor)>,
    pub statistics: RunningStatistics,
    /// In float16, the factor on the next step's loss, `[1]`.
    pub loss_scale: Option<Tensor>,
    /// The buffers of a user's loss, in the layout [`StateSpec::loss_buffers`]. Its parameters are the student's last.
    pub loss_buffers: Option<Tensor>,
    /// Outside the digest and the snapshots.
    pub online_probe: Option<OnlineProbe>,
    pub spec: Arc<StateSpec>,
}

impl State {
    /// Creates the state before the first step. The teacher is a copy of the student. Parameters are drawn on
    /// the CPU, so that they are equal on every device.
    pub fn initial(recipe: &Recipe, spec: &Arc<StateSpec>, ranks: &[Rank], device: Device) -> Self {
        let options = (kind(recipe), Device::Cpu);
        // The heads of a grid differ only in their learning rates.
        let flat = if spec.grid.is_empty() {
            initial::parameters(&spec.layout, recipe.training.seed, options)
        } else {
            Tensor::zeros([spec.layout.prefix().n_elements], options)
        };
        initial::structure_encoder(recipe, spec, &flat);
        let _ = loss::parameters_in(spec, &flat).zero_();
        Self::from_parameters(recipe, spec, ranks, &flat.to_device(device))
    }

    /// Creates a state without values, to be overwritten by a checkpoint or another device's state.
    pub fn blank(recipe: &Recipe, spec: &Arc<StateSpec>, ranks: &[Rank], device: Device) -> Self {
        let options = (kind(recipe), device);
        let vectors = [spec.layout.prefix(), spec.teacher]
            .map(|prefix| parameters::blank(&spec.layout, prefix, options));
        let buffer = || parameters::blank(&spec.trained, spec.trained.prefix(), options);
        Self::new(recipe, spec, ranks, vectors, buffer)
    }

    /// Creates the state before the first step from the student's flat vector, on its device.
    pub fn from_parameters(recipe: &Recipe, spec: &Arc<StateSpec>, ranks: &[Rank], flat: &Tensor) -> Self {
        assert_eq!(flat.size(), [spec.layout.prefix().n_elements]);
        let teacher = flat.narrow(0, 0, spec.teacher.n_elements).copy();
        Self::new(recipe, spec, ranks, [flat.copy(), teacher], || {
            trained_part(spec, flat).zeros_like()
        })
    }

    /// Creates the state of a snapshot for rank 0, on the CPU.
    pub fn restored(recipe: &Recipe, snapshot: &Snapshot) -> Result<Self, SnapshotError> {
        let spec = StateSpec::of_snapshot(recipe, snapshot)?;
        let mut state = Self::blank(recipe, &spec, &[Rank(0)], Device::Cpu);
        state.restore(snapshot).map(|()| state)
    }

    fn new(
        recipe: &Recipe,
        spec: &Arc<StateSpec>,
        ranks: &[Rank],
        [student, teacher]: [Tensor; 2],
        buffer: impl Fn() -> Tensor,
    ) -> Self {
        let options = (student.kind(), student.device());
        let initial_scale = recipe.training.initial_loss_scale as f64;

        Self {
            step: Step(0),
            student: Parameters::new(&spec.layout, spec.layout.prefix(), student),
            teacher: Parameters::new(&spec.layout, spec.teacher, teacher),
            buffers: spec.buffers.iter().map(|name| (*name, buffer())).collect(),
            statistics: RunningStatistics::new(recipe.training.teacher_statistics, spec, ranks, options),
            loss_scale: spec
                .has_loss_scale
                .then(|| Tensor::full([1], initial_scale, options)),
            loss_buffers: Some(spec.loss_buffers.prefix().n_elements)
                .filter(|n| *n > 0)
                .map(|n| Tensor::zeros([n], options)),
            online_probe: None,
            spec: Arc::clone(spec),
        }
    }

    pub fn add_online_probe(&mut self, recipe: &Recipe, n_classes: u32) {
        let n_features = recipe.model.feature_width();
        self.online_probe = Some(OnlineProbe::new(n_classes, n_features, self.options()));
    }

    /// Makes room for the online probe of a checkpoint or another device, if that has one.
    pub fn blank_online_probe(&mut self, shape: Option<[i64; 2]>) {
        self.online_probe = shape.map(|shape| OnlineProbe::blank(shape, self.options()));
    }

    fn options(&self) -> (Kind, Device) {
        (self.student.flat.kind(), self.device())
    }

    /// Moves the state to a device. Copies nothing if it is there already.
    pub fn on(self, device: Device) -> Self {
        if device == self.device() {
            return self;
        }
        self.map(|vector| vector.to_device(device))
    }

    /// Returns the state that has `change` of each vector.
    fn map(&self, change: impl Fn(&Tensor) -> Tensor) -> Self {
        let layout = &self.spec.layout;
        let buffers = self.buffers.iter().map(|(name, buffer)| (*name, change(buffer)));
        Self {
            step: self.step,
            student: Parameters::new(layout, layout.prefix(), change(&self.student.flat)),
            teacher: Parameters::new(layout, self.spec.teacher, change(&self.teacher.flat)),
            buffers: buffers.collect(),
            statistics: self.statistics.map(&change),
            loss_scale: self.loss_scale.as_ref().map(&change),
            loss_buffers: self.loss_buffers.as_ref().map(&change),
            online_probe: self.online_probe.as_ref().map(|probe| OnlineProbe {
                table: change(&probe.table),
            }),
            spec: Arc::clone(&self.spec),
        }
    }

    pub fn device(&self) -> Device {
        self.student.flat.device()
    }

    /// Returns the parameters of student and teacher, and the optimizer's buffers. They share the state's memory.
    pub fn vectors(&self) -> Vec<Tensor> {
        let buffers = self.buffers.iter().map(|(_, buffer)| buffer);
        let all = [&self.student.flat, &self.teacher.flat]
            .into_iter()
            .chain(buffers);
        all.map(Tensor::shallow_clone).collect()
    }

    /// Returns all tensors under their names in a checkpoint. With local statistics, the other devices of the
    /// group must call this or [`RunningStatistics::gather`] at the same step.
    pub fn snapshot(&self, world: u32, group: &dyn Collective) -> Result<Snapshot, TorchError> {
        let tensors = self.bytes(self.statistics.gather(world, group)?).collect();
        let step = self.step;
        Ok(Snapshot { step, tensors })
    }

    /// Copies the state into one of `buffers`, for a checkpoint. Needs the group like [`State::snapshot`].
    pub fn freeze(
        &self,
        world: u32,
        group: &dyn Collective,
        buffers: &BufferPool,
    ) -> Result<FrozenState, TorchError> {
        let rows = self.rows(self.statistics.gather(world, group)?);
        Ok(FrozenState::of(self, &rows, buffers))
    }

    /// Size of the copy that [`State::freeze`] makes, in bytes.
    pub fn n_frozen_bytes(&self, world: u32) -> usize {
        let rows = self.rows(self.statistics.like_gathered(world));
        rows.iter().map(|row| frozen::length(&row.vector)).sum()
    }

    /// Returns the table of the state's tensors with these statistics. It shares the memory.
    pub fn rows(&self, statistics: StatisticsVectors<Tensor>) -> Vec<TensorRow<Tensor>> {
        let mut rows = self.rows_of_digest(statistics);
        if let Some(probe) = &self.online_probe {
            rows.push(TensorRow::of_online_probe(probe.shape(), probe.table.view([-1])));
        }
        rows
    }

    fn rows_of_digest(&self, statistics: StatisticsVectors<Tensor>) -> Vec<TensorRow<Tensor>> {
        let parameters = [&self.student, &self.teacher].map(|side| side.flat.shallow_clone());
        let buffers = self.buffers.iter();
        let buffers = buffers.map(|(name, buffer)| (*name, buffer.shallow_clone()));
        let of_loss =
            [&self.loss_scale, &self.loss_buffers].map(|vector| vector.as_ref().map(Tensor::shallow_clone));

        tensor_table::rows(&self.spec, parameters, buffers, statistics, of_loss)
    }

    /// Returns the digest of a snapshot; `None` with local statistics.
    pub fn digest(&self) -> Option<String> {
        let tensors = self.bytes(self.statistics.local_vectors()).collect();
        let step = self.step;
        matches!(self.statistics, RunningStatistics::Shared(_)).then(|| Snapshot { step, tensors }.digest())
    }

    /// Returns every tensor with its name.
    fn bytes(&self, statistics: StatisticsVectors<Tensor>) -> impl Iterator<Item = (String, NamedBytes)> {
        let rows = self.rows_of_digest(statistics);
        let vectors: Vec<Tensor> = rows.iter().map(|row| download(&row.vector)).collect();
        let tensors = entries(&self.spec.layout, &rows).into_iter().map(move |entry| {
            let dtype = self.dtype();
            let shape = entry.sides();
            let bytes = bytes_of(&view(&vectors[entry.row], entry.offset, &entry.shape));
            (entry.name, NamedBytes { dtype, shape, bytes })
        });

        let backbone = self.spec.definition().into_iter();
        tensors.chain(backbone.map(|bytes| (DEFINITION.to_owned(), NamedBytes::clone(bytes))))
    }

    /// A snapshot that does not fit leaves the state unchanged.
    pub fn restore(&mut self, snapshot: &Snapshot) -> Result<(), SnapshotError> {
        let rows = self.rows(self.statistics.local_vectors());
        let entries = self.entries_in(|name| {
            let NamedBytes { dtype, shape, .. } = snapshot.tensors.get(name)?;
            Some(TensorType { dtype: *dtype, shape })
        })?;

        for entry in entries {
            let mut target = view(&rows[entry.row].vector, entry.offset, &entry.shape);
            let bytes = &snapshot.tensors[&entry.name].bytes;
            tch::no_grad(|| target.copy_(&Tensor::from_data_size(bytes, &entry.shape, target.kind())));
        }
        self.step = snapshot.step;
        Ok(())
    }

    /// Returns the tensors that this device keeps. Fails unless `checkpoint` finds each by its name, with its type.
    pub(crate) fn entries_in<'a>(
        &self,
        checkpoint: impl Fn(&str) -> Option<TensorType<'a>>,
    ) -> Result<Vec<TensorEntry>, SnapshotError> {
        let entries = entries(&self.spec.layout, &self.rows(self.statistics.local_vectors()));
        for entry in &entries {
            let name = &entry.name;
            let dtype = self.dtype();
            let shape = &entry.sides();
            let found = checkpoint(name).ok_or_else(|| SnapshotError::Missing { name: name.clone() })?;
            found.require(TensorType { dtype, shape }, name)?;
        }
        Ok(entries)
    }

    fn dtype(&self) -> safetensors::Dtype {
        match self.student.flat.kind() {
            Kind::Double => safetensors::Dtype::F64,
            Kind::Float => safetensors::Dtype::F32,
            other => unreachable!("the state holds no tensors of {other:?}"),
        }
    }
}

/// Returns the elements of the student's `flat` vector that have a gradient, sharing memory.
pub fn trained_part(spec: &StateSpec, flat: &Tensor) -> Tensor {
    flat.narrow(0, spec.omitted.n_elements, spec.trained.prefix().n_elements)
}

/// Returns what the state of a recipe without a backbone consists of.
pub fn spec(recipe: &Recipe) -> Arc<StateSpec> {
    StateSpec::of(recipe, None).expect("only a backbone needs its file")
}

pub fn activations(recipe: &Recipe) -> Kind {
    match recipe.training.dtype {
        Dtype::Float32 => Kind::Float,
        Dtype::Float64 => Kind::Double,
        Dtype::Bfloat16 => Kind::BFloat16,
        Dtype::Float16 => Kind::Half,
    }
}
