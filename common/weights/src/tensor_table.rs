//! The table of a state's tensors. Digests, snapshots, checkpoints and peer recovery iterate it.
//!
//! Names are timm's in the encoder and the published ones in the heads, after `student.`,
//! `teacher.` or the name of an optimizer's buffer. Statistics are a layer's `running_mean` and `running_var`,
//! after `rank3.` if each rank has its own. A run in float16 also has [`LOSS_SCALE`]. The tensors of a user's loss are the student's.

use std::collections::BTreeMap;

use itertools::iproduct;
use m2t_common::network::layout::{LayoutPrefix, Parameter, ParameterLayout, STATISTICS, sides};
use m2t_common::recipe::{EncoderKind, Recipe, TeacherStatistics};
use safetensors::Dtype;

use crate::snapshot::{NamedBytes, ONLINE_PROBE, Snapshot, SnapshotError};
use crate::state_spec::StateSpec;

/// Name of the factor on the next step's loss, a vector of one number.
pub const LOSS_SCALE: &str = "float16.loss_scale";

/// Statistics by the prefix of their names, "" if shared, otherwise "rank3.": mean and variance of the
/// student, then of the teacher.
pub type StatisticsVectors<V> = BTreeMap<String, [V; 4]>;

/// A flat vector of the state. `V` is a tensor, or `()` where only names and shapes matter.
#[derive(Debug)]
pub struct TensorRow<V> {
    /// Precedes the names of the tensors.
    prefix: String,
    holds: Holds,
    pub vector: V,
}

#[derive(Clone, Debug)]
enum Holds {
    /// The first parameters of the layout.
    Parameters(usize),
    /// All parameters after these.
    ParametersAfter(LayoutPrefix),
    /// One value per channel of the first normalisation layers, with this name.
    Channels(usize, &'static str),
    /// The tensors of another layout.
    Buffers(Vec<Parameter>),
    /// One number, whose whole name is the prefix.
    Number,
    /// The same for a matrix of this shape.
    Matrix([i64; 2]),
}

impl<V> TensorRow<V> {
    pub fn of_online_probe(shape: [i64; 2], vector: V) -> Self {
        Self {
            prefix: ONLINE_PROBE.to_owned(),
            holds: Holds::Matrix(shape),
            vector,
        }
    }
}

/// Returns the table. The order of its rows is that of peer recovery; it affects no digest and no file.
pub fn rows<V>(
    spec: &StateSpec,
    [student, teacher]: [V; 2],
    buffers: impl Iterator<Item = (&'static str, V)>,
    statistics: StatisticsVectors<V>,
    [loss_scale, loss_buffers]: [Option<V>; 2],
) -> Vec<TensorRow<V>> {
    let all = spec.layout.prefix();
    let teachers = spec.teacher;
    let mut rows = Vec::new();
    let mut add = |prefix: &str, holds, vector| {
        rows.push(TensorRow {
            prefix: prefix.to_owned(),
            holds,
            vector,
        });
    };

    add("student", Holds::Parameters(all.n_parameters), student);
    add("teacher", Holds::Parameters(teachers.n_parameters), teacher);
    for (name, vector) in buffers {
        add(name, Holds::ParametersAfter(spec.omitted), vector);
    }

    let sides = [("student", all.n_norms), ("teacher", teachers.n_norms)];
    for (rank, vectors) in statistics {
        for (((side, n_norms), what), vector) in iproduct!(sides, STATISTICS).zip(vectors) {
            add(&format!("{rank}{side}"), Holds::Channels(n_norms, what), vector);
        }
    }

    if let Some(vector) = loss_scale {
        add(LOSS_SCALE, Holds::Number, vector);
    }
    if let Some(vector) = loss_buffers {
        add(
            "student",
            Holds::Buffers(spec.loss_buffers.parameters.clone()),
            vector,
        );
    }
    rows
}

/// Returns the tensors of a recipe's state, without a state in memory.
pub(crate) fn of_spec(spec: &StateSpec, recipe: &Recipe) -> Vec<TensorEntry> {
    let buffers = spec.buffers.iter().map(|name| (*name, ()));
    let statistics = rank_prefixes(recipe).map(|prefix| (prefix, [(); 4]));
    let loss_scale = spec.has_loss_scale.then_some(());
    let rows = rows(
        spec,
        [(); 2],
        buffers,
        statistics.collect(),
        [loss_scale, Some(())],
    );
    entries(&spec.layout, &rows)
}

/// Returns the type of the elements of a recipe's state.
pub(crate) fn dtype(recipe: &Recipe) -> Dtype {
    if recipe.training.dtype == m2t_common::recipe::Dtype::Float64 {
        Dtype::F64
    } else {
        Dtype::F32
    }
}

/// Returns the names in a state of a tensor of the network `side`. Statistics may have one for each rank.
pub(crate) fn state_names(recipe: &Recipe, side: &str, name: &str) -> Box<dyn Iterator<Item = String>> {
    let name = format!("{side}.{name}");
    if STATISTICS.iter().any(|what| name.ends_with(what)) {
        return Box::new(rank_prefixes(recipe).map(move |rank| rank + &name));
    }
    Box::new(std::iter::once(name))
}

/// Returns the parameters and then the statistics of an encoder, in the order and with the names of the layout.
pub fn take_encoder(
    mut snapshot: Snapshot,
    recipe: &Recipe,
    spec: &StateSpec,
    side: EncoderKind,
    has_projector: bool,
) -> Result<Vec<(String, NamedBytes)>, SnapshotError> {
    let side = if side == EncoderKind::Student {
        "student"
    } else {
        "teacher"
    };
    let extent = if has_projector { spec.teacher } else { spec.encoder };

    let mut tensors = Vec::new();
    for (own, shape) in spec.layout.tensors(extent) {
        let name = state_names(recipe, side, &own).next().unwrap_or_default();
        let found = snapshot.tensors.remove(&name);
        let found =
            found.filter(|found| found.shape == shape && matches!(found.dtype, Dtype::F32 | Dtype::F64));
        tensors.push((own, found.ok_or(SnapshotError::Missing { name })?));
    }
    Ok(tensors)
}

/// Returns what precedes the names of statistics: nothing, or each rank if every rank has its own.
pub(crate) fn rank_prefixes(recipe: &Recipe) -> Box<dyn Iterator<Item = String>> {
    match recipe.training.teacher_statistics {
        TeacherStatistics::Global => Box::new(std::iter::once(String::new())),
        TeacherStatistics::Local => Box::new((0..recipe.training.world).map(|rank| format!("rank{rank}."))),
    }
}

#[derive(Clone, Debug)]
pub struct TensorEntry {
    pub name: String,
    /// Index of the row.
    pub row: usize,
    pub offset: i64,
    pub shape: Vec<i64>,
}

/// Returns the tensors in the rows, sorted by name.
pub fn entries<V>(layout: &ParameterLayout, rows: &[TensorRow<V>]) -> Vec<TensorEntry> {
    let mut entries = Vec::new();
    for (row, TensorRow { prefix, holds, .. }) in rows.iter().enumerate() {
        let entry = |name: &str, offset: i64, shape: &[i64]| TensorEntry {
            name: format!("{prefix}.{name}"),
            row,
            offset,
            shape: shape.to_vec(),
        };
        let whole = |shape: &[i64]| TensorEntry {
            name: prefix.clone(),
            ..entry("", 0, shape)
        };
        match *holds {
            Holds::Parameters(n) => {
                let parameters = layout.parameters[..n].iter();
                entries.extend(parameters.map(|p| entry(&p.name, p.offset, &p.shape)));
            }
            Holds::ParametersAfter(omitted) => {
                let parameters = layout.parameters[omitted.n_parameters..].iter();
                entries.extend(parameters.map(|p| entry(&p.name, p.offset - omitted.n_elements, &p.shape)));
            }
            Holds::Channels(n, what) => {
                for layer in &layout.norms[..n] {
                    let name = format!("{}.{what}", layer.name);
                    entries.push(entry(&name, layer.offset, &[layer.channels]));
                }
            }
            Holds::Buffers(ref buffers) => {
                entries.extend(buffers.iter().map(|p| entry(&p.name, p.offset, &p.shape)));
            }
            Holds::Number => entries.push(whole(&[1])),
            Holds::Matrix(shape) => entries.push(whole(&shape)),
        }
    }

    entries.sort_by(|one, other| one.name.cmp(&other.name));
    entries
}

impl TensorEntry {
    pub fn n_elements(&self) -> usize {
        self.sides().iter().product()
    }

    pub fn sides(&self) -> Vec<usize> {
        sides(&self.shape)
    }

    pub fn memory_order(&self) -> MemoryOrder {
        match self.sides()[..] {
            [_, channels, height, width] if channels > 1 && height * width > 1 => MemoryOrder::ChannelsLast {
                channels,
                places: height * width,
            },
            _ => MemoryOrder::RowMajor,
        }
    }
}

/// Order of a tensor's elements in a flat vector.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MemoryOrder {
    /// As in a file.
    RowMajor,
    /// `[out, k·k, in]`, where a file has `[out, in, k·k]`.
    ChannelsLast {
        channels: usize,
        /// k·k.
        places: usize,
    },
}

impl MemoryOrder {
    /// Number of elements that are transposed together. A tensor has a whole number of units.
    pub fn unit(self) -> usize {
        match self {
            Self::RowMajor => 1,
            Self::ChannelsLast { channels, places } => channels * places,
        }
    }

    /// Converts whole units to a file's order, in place. `width` is the size of an element in bytes.
    pub fn to_file(self, bytes: &mut [u8], width: usize) {
        if let Self::ChannelsLast { channels, places } = self {
            turn(bytes, width, [places, channels]);
        }
    }

    /// Converts whole units to a flat vector's order. `turned` is memory for the result, if it differs.
    pub fn to_vector<'a>(self, bytes: &'a [u8], width: usize, turned: &'a mut Vec<u8>) -> &'a [u8] {
        let Self::ChannelsLast { channels, places } = self else {
            return bytes;
        };

        turned.resize(bytes.len(), 0);
        let sides = [channels, places];
        match width {
            4 => transpose(bytes.as_chunks::<4>().0, turned.as_chunks_mut().0, sides),
            8 => transpose(bytes.as_chunks::<8>().0, turned.as_chunks_mut().0, sides),
            other => unreachable!("{NO_SUCH} {other} bytes"),
        }
        turned
    }
}

const NO_SUCH: &str = "the state holds no elements of";

fn turn(bytes: &mut [u8], width: usize, sides: [usize; 2]) {
    match width {
        4 => transpose_in_place(bytes.as_chunks_mut::<4>().0, sides),
        8 => transpose_in_place(bytes.as_chunks_mut::<8>().0, sides),
        other => unreachable!("{NO_SUCH} {other} bytes"),
    }
}

/// Uses a copy of one matrix, which fits into the first-level cache.
fn transpose_in_place<const W: usize>(elements: &mut [[u8; W]], sides: [usize; 2]) {
    let mut turned = vec![[0; W]; sides[0] * sides[1]];
    for matrix in elements.chunks_exact_mut(turned.len()) {
        transpose(matrix, &mut turned, sides);
        matrix.copy_from_slice(&turned);
    }
}

/// Turns consecutive matrices [rows, columns] into [columns, rows].
fn transpose<const W: usize>(from: &[[u8; W]], to: &mut [[u8; W]], [rows, columns]: [usize; 2]) {
    let matrices = from.chunks_exact(rows * columns);
    for (matrix, turned) in matrices.zip(to.chunks_exact_mut(rows * columns)) {
        for (column, row) in turned.chunks_exact_mut(rows).enumerate() {
            for (to, from) in row.iter_mut().zip(matrix[column..].iter().step_by(columns)) {
                *to = *from;
            }
        }
    }
}
