//! The statistics that a run keeps: running ones of the student, and the history of the teacher.

use std::collections::BTreeMap;

use m2t_common::Rank;
use m2t_common::recipe::TeacherStatistics;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use m2t_weights::state_spec::StateSpec;
use m2t_weights::tensor_table::StatisticsVectors;
use tch::{Device, Kind, Tensor};

use crate::model::norm::Statistics;

#[derive(Debug)]
pub struct StatisticsSet {
    /// Running mean and variance, used only to evaluate the student.
    pub student: Statistics,
    /// The history (μ, σ²).
    pub teacher: Statistics,
}

/// One set for all ranks (`teacher_statistics = "global"`), or one per rank of this device (`"local"`).
#[derive(Debug)]
pub enum RunningStatistics {
    Shared(StatisticsSet),
    PerRank(BTreeMap<Rank, StatisticsSet>),
}

impl RunningStatistics {
    /// Starts with mean 0 and variance 1.
    pub fn new(kind: TeacherStatistics, spec: &StateSpec, ranks: &[Rank], options: (Kind, Device)) -> Self {
        let fresh = || StatisticsSet {
            student: Statistics::new(&spec.layout, spec.layout.prefix(), options),
            teacher: Statistics::new(&spec.layout, spec.teacher, options),
        };
        match kind {
            TeacherStatistics::Global => Self::Shared(fresh()),
            TeacherStatistics::Local => Self::PerRank(ranks.iter().map(|rank| (*rank, fresh())).collect()),
        }
    }

    pub(super) fn map(&self, change: impl Fn(&Tensor) -> Tensor) -> Self {
        let changed = |set: &StatisticsSet| set.with_values(set.views().each_ref().map(&change));
        match self {
            Self::Shared(set) => Self::Shared(changed(set)),
            Self::PerRank(sets) => {
                Self::PerRank(sets.iter().map(|(rank, set)| (*rank, changed(set))).collect())
            }
        }
    }

    pub fn for_rank(&self, rank: Rank) -> &StatisticsSet {
        match self {
            Self::Shared(statistics) => statistics,
            Self::PerRank(sets) => sets
                .get(&rank)
                .expect("a device has the statistics of its own ranks"),
        }
    }

    /// Returns the statistics of all ranks. Every device must call it.
    pub fn of_all_ranks(&self, world: u32, group: &dyn Collective) -> Result<Self, TorchError> {
        let Self::PerRank(sets) = self else {
            return Ok(self.map(Tensor::shallow_clone));
        };

        let mut gathered = BTreeMap::new();
        for rank in (0..world).map(Rank) {
            // Every device takes part for each rank. The rank's device gives the values, and the others add zeros.
            let zeros = self.any().views().map(|like| like.zeros_like());
            let mut vectors = sets.get(&rank).map_or(zeros, StatisticsSet::views);
            for vector in &mut vectors {
                *vector = add_as_integers(vector, group)?;
            }
            gathered.insert(rank, self.any().with_values(vectors));
        }
        Ok(Self::PerRank(gathered))
    }

    /// Returns the vectors of [`RunningStatistics::of_all_ranks`].
    pub fn gather(
        &self,
        world: u32,
        group: &dyn Collective,
    ) -> Result<StatisticsVectors<Tensor>, TorchError> {
        Ok(self.of_all_ranks(world, group)?.local_vectors())
    }

    /// Returns vectors as many and as long as those of [`RunningStatistics::gather`], with other values.
    pub fn like_gathered(&self, world: u32) -> StatisticsVectors<Tensor> {
        match self {
            Self::Shared(_) => self.local_vectors(),
            Self::PerRank(_) => (0..world)
                .map(|rank| (format!("rank{rank}."), self.any().views()))
                .collect(),
        }
    }

    /// Returns this device's own vectors. A restore writes into them.
    pub fn local_vectors(&self) -> StatisticsVectors<Tensor> {
        match self {
            Self::Shared(statistics) => BTreeMap::from([(String::new(), statistics.views())]),
            Self::PerRank(sets) => sets
                .iter()
                .map(|(rank, statistics)| (format!("rank{rank}."), statistics.views()))
                .collect(),
        }
    }

    /// Returns the statistics for evaluations: rank 0's, or the shared ones. Every device must call it.
    pub fn of_rank_0(&self, world: u32, group: &dyn Collective) -> Result<StatisticsSet, TorchError> {
        // The prefix of rank 0 is the first in order.
        let gathered = self.gather(world, group)?.into_values().next();
        let vectors = gathered.expect("a world has at least one rank");
        Ok(self.any().with_values(vectors.map(|vector| vector.copy())))
    }

    fn any(&self) -> &StatisticsSet {
        match self {
            Self::Shared(statistics) => statistics,
            Self::PerRank(sets) => sets.values().next().expect("a device hosts at least one rank"),
        }
    }
}

impl StatisticsSet {
    /// Uses other vectors, in the order of [`Self::views`], for the same layers.
    fn with_values(&self, [mean, var, teacher_mean, teacher_var]: [Tensor; 4]) -> Self {
        Self {
            student: self.student.with_values(mean, var),
            teacher: self.teacher.with_values(teacher_mean, teacher_var),
        }
    }

    /// Returns mean and variance of the student, then of the teacher, sharing memory.
    pub fn views(&self) -> [Tensor; 4] {
        let Self { student, teacher } = self;
        [&student.mean, &student.var, &teacher.mean, &teacher.var].map(Tensor::shallow_clone)
    }
}

/// Sends one device's vector to all, bit for bit. The others have zeros, and integers add without rounding.
pub fn add_as_integers(vector: &Tensor, group: &dyn Collective) -> Result<Tensor, TorchError> {
    let (kind, bits) = match vector.kind() {
        Kind::Double => (Kind::Double, Kind::Int64),
        other => (other, Kind::Int),
    };

    let mut integers = vector.view_dtype(bits).copy();
    group.all_reduce_blocking(&mut integers, ReduceOp::Sum)?;
    Ok(integers.view_dtype(kind))
}
