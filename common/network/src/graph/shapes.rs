//! Infers the shape of each node without computing anything. A graph that passes runs at every batch size.
//!
//! The functions return `None` for operands or settings that libtorch would reject. No operator but a BatchNorm may work along
//! the dimension of the batch, whose side is negative here.

use itertools::{EitherOrBoth, Itertools};

use super::{Conv2d, Graph, Op, Pool, Shape};

const MOST_NODES: usize = 50_000;
const MOST_DIMENSIONS: usize = 12;
/// The most elements per image of one tensor in a file.
pub(crate) const MOST_ELEMENTS: u64 = 1 << 28;
/// All tensors of a graph may have as many elements as so many of the largest.
const MOST_LARGEST_TENSORS: u64 = 64;

/// Fills in the shapes. `stored` has those of the file's tensors. The error is a clause.
pub(crate) fn infer(
    graph: &mut Graph,
    most_elements: u64,
    stored: impl Fn(&str) -> Option<Shape>,
) -> Result<(), String> {
    if graph.nodes.len() > MOST_NODES {
        return Err(format!("a graph has more than {MOST_NODES} nodes"));
    }

    let pixels = graph.pixels;
    let [height, width] = graph.size().sides();
    let mut n_in_all = 0;
    for number in 0..graph.nodes.len() {
        let (earlier, later) = graph.nodes.split_at_mut(number);
        let node = &mut later[0];
        let fault =
            |problem: &str| format!("node {number} at {pixels} pixels, in {:?}, {problem}", node.layer);

        let inputs: Option<Vec<&[i64]>> = node
            .inputs
            .iter()
            .map(|&input| Some(&*earlier.get(input)?.shape))
            .collect();
        let inputs = inputs.ok_or_else(|| fault("comes before one of its inputs"))?;
        let shape = match &node.op {
            Op::Images if inputs.is_empty() => Some(vec![-1, 3, height, width]),
            Op::Tensor { name, per_image } if inputs.is_empty() => {
                let shape = stored(name).ok_or_else(|| fault(&format!("lacks its tensor {name:?}")))?;
                repeated(shape, *per_image)
            }
            op => output(op, &inputs),
        };
        let shape = shape.ok_or_else(|| fault("has settings or inputs that do not fit"))?;

        let scores = match node.op {
            Op::Attention { .. } => scores(inputs[0], inputs[1]),
            _ => None,
        };
        let size = |shape: &[i64]| {
            let n = n_elements(shape)
                .map(i64::unsigned_abs)
                .filter(|n| *n <= most_elements);
            n.ok_or_else(|| fault("is empty or too large"))
        };
        size(&scores.unwrap_or_default())?;

        n_in_all += size(&shape)?;
        if n_in_all > MOST_LARGEST_TENSORS * most_elements {
            return Err(fault("makes the graph too large"));
        }
        node.shape = shape;
    }
    Ok(())
}

/// Returns the product of the sides, if the shape is valid.
pub(crate) fn n_elements(shape: &[i64]) -> Option<i64> {
    require(shape.len() <= MOST_DIMENSIONS && shape.iter().filter(|side| **side < 0).count() <= 1)?;
    let product = shape
        .iter()
        .try_fold(1i64, |product, side| product.checked_mul(*side))?;
    (product != 0).then_some(product)
}

/// A side that is too large becomes 0, which no shape may have.
pub(crate) fn signed(shape: &[usize]) -> Shape {
    shape
        .iter()
        .map(|&side| i64::try_from(side).unwrap_or(0))
        .collect()
}

fn output(op: &Op, inputs: &[&[i64]]) -> Option<Shape> {
    let same_if = |condition: bool| condition.then(|| inputs[0].to_vec());

    match (op, inputs) {
        (Op::Unary(_) | Op::Elu | Op::Fork, [x]) => Some(x.to_vec()),
        (Op::LeakyRelu { slope: number } | Op::Power { exponent: number }, [_]) => {
            same_if(fits_float16(*number))
        }
        (Op::Hardtanh { min, max }, [_]) => same_if(min <= max && fits_float16(*min) && fits_float16(*max)),
        (Op::Clamp { min, max }, [_]) => {
            same_if(min.iter().chain(max).all(|bound| bound.abs() <= f32::MAX.into()))
        }
        (Op::Binary(_), [x, y]) => broadcast(x, y),
        (Op::Where, [condition, x, y]) => broadcast(condition, &broadcast(x, y)?),

        (Op::Reshape { shape }, [x]) => (n_elements(shape) == n_elements(x)).then(|| shape.clone()),
        (Op::Expand { shape }, [x]) => broadcast(x, shape).filter(|found| found == shape),
        (Op::Permute { order }, [x]) => {
            require(order.len() == x.len() && are_distinct(order))?;
            order
                .iter()
                .map(|&dim| x.get(usize::from(dim)).copied())
                .collect()
        }

        (
            &Op::Slice {
                dim,
                start,
                end,
                step,
            },
            [x],
        ) => {
            require(start < end && i64::from(end) <= side(x, dim)? && step > 0)?;
            with_side(x, dim, (end - start).div_ceil(step).into())
        }
        (Op::Take { dim, indices }, [x]) => {
            require(i64::from(*indices.iter().max()?) < side(x, *dim)?)?;
            with_side(x, *dim, indices.len() as i64)
        }

        (&Op::Cat { dim }, [first, ..]) => {
            require(inputs.iter().map(|part| with_side(part, dim, 1)).all_equal())?;
            with_side(
                first,
                dim,
                inputs.iter().map(|part| side(part, dim)).sum::<Option<i64>>()?,
            )
        }
        (Op::Pad { widths }, [x]) => padded(x, widths),

        (Op::Sum { dims } | Op::Mean { dims } | Op::Max { dims } | Op::Norm { dims }, [x]) => {
            require(!dims.is_empty() && are_distinct(dims))?;
            dims.iter()
                .try_fold(x.to_vec(), |shape, &dim| with_side(&shape, dim, 1))
        }
        (&Op::Softmax { dim }, [x]) => same_if(side(x, dim).is_some()),

        (Op::Conv2d(settings), [x, weight, bias @ ..]) if fits_bias(weight, bias) => {
            convolved(x, weight, *settings)
        }
        (Op::Linear, [[rows @ .., from], weight @ [to, own], bias @ ..]) => {
            (from == own && fits_bias(weight, bias)).then(|| [rows, &[*to]].concat())
        }
        (Op::Matmul, [x, y]) => product(x, y),
        (Op::Attention { scale }, [query, key, value, mask @ ..]) if *scale > 0.0 && fits_float16(*scale) => {
            attended(query, key, value, mask)
        }
        (Op::MaxPool(pool) | Op::AvgPool(pool), [x]) => pooled(x, *pool),
        (Op::GlobalPool, [[n, channels, _, _]]) => Some(vec![*n, *channels, 1, 1]),
        (Op::KeptPatches { n }, [[-1 | 1, _, width]]) => Some(vec![-1, *n, *width]),
        (Op::Resize { sides, .. }, [[1, channels, _, _]]) => Some(vec![1, *channels, sides[0], sides[1]]),

        (Op::BatchNorm { epsilon, .. }, [[(..0), channels] | [(..0), channels, _, _], affine @ ..]) => {
            same_if(is_epsilon(*epsilon) && (affine.is_empty() || affine == [[*channels]; 2]))
        }
        (Op::LayerNorm { epsilon }, [x, weight @ [_, ..], bias]) => {
            same_if(is_epsilon(*epsilon) && x.ends_with(weight) && weight == bias && is_fixed(weight))
        }
        (&Op::GroupNorm { groups, epsilon }, [[_, rest @ ..], weight @ [channels], bias]) => {
            let is_divisible = channels.checked_rem(groups.into()) == Some(0);
            same_if(
                is_epsilon(epsilon)
                    && is_divisible
                    && rest.starts_with(weight)
                    && weight == bias
                    && is_fixed(rest),
            )
        }
        _ => None,
    }
}

fn repeated(shape: Shape, per_image: Option<u8>) -> Option<Shape> {
    match per_image {
        Some(dim) => with_side(&shape, dim, -side(&shape, dim)?),
        None => Some(shape),
    }
}

fn broadcast(x: &[i64], y: &[i64]) -> Option<Shape> {
    let mut shape = Shape::new();
    for sides in x.iter().rev().zip_longest(y.iter().rev()) {
        shape.push(match sides {
            EitherOrBoth::Left(side)
            | EitherOrBoth::Right(side)
            | EitherOrBoth::Both(side, 1)
            | EitherOrBoth::Both(1, side) => *side,
            EitherOrBoth::Both(side, other) => (side == other).then_some(*side)?,
        });
    }

    shape.reverse();
    Some(shape)
}

fn padded(x: &[i64], widths: &[[u16; 2]]) -> Option<Shape> {
    require(widths.len() == x.len())?;
    let added = widths
        .iter()
        .map(|&[before, after]| i64::from(before) + i64::from(after));
    x.iter()
        .zip(added)
        .map(|(&side, added)| (side > 0 || added == 0).then_some(side + added))
        .collect()
}

fn convolved(x: &[i64], weight: &[i64], settings: Conv2d) -> Option<Shape> {
    require(x.len() == 4 && weight.len() == 4 && is_fixed(&x[1..]))?;
    let groups = i64::from(settings.groups);
    require(x[1] == groups * weight[1] && weight[0] % groups == 0)?;

    let mut shape = vec![x[0], weight[0]];
    for axis in 0..2 {
        let [stride, padding, dilation] =
            [settings.stride, settings.padding, settings.dilation].map(|pair| i64::from(pair[axis]));
        let room = x[2 + axis] + 2 * padding - dilation * (weight[2 + axis] - 1) - 1;
        require(room >= 0 && stride > 0 && dilation > 0)?;
        shape.push(room / stride + 1);
    }
    Some(shape)
}

fn pooled(x: &[i64], pool: Pool) -> Option<Shape> {
    require(x.len() == 4 && is_fixed(&x[1..]))?;

    let mut shape = x[..2].to_vec();
    for axis in 0..2 {
        let [kernel, stride, padding] =
            [pool.kernel_size, pool.stride, pool.padding].map(|pair| i64::from(pair[axis]));
        let overhang = if pool.ceil_mode { stride - 1 } else { 0 };
        let room = x[2 + axis] + 2 * padding - kernel + overhang;
        require(room >= 0 && stride > 0 && kernel > 0 && padding <= kernel / 2)?;

        let last = room / stride;
        let starts_in_padding = pool.ceil_mode && last * stride >= x[2 + axis] + padding;
        shape.push(last + i64::from(!starts_in_padding));
    }
    Some(shape)
}

fn product(x: &[i64], y: &[i64]) -> Option<Shape> {
    let (x_batch, [rows, inner]) = x.split_last_chunk()?;
    let (y_batch, [other, columns]) = y.split_last_chunk()?;
    require(inner == other && *inner > 0)?;
    Some([broadcast(x_batch, y_batch)?, vec![*rows, *columns]].concat())
}

fn attended(query: &[i64], key: &[i64], value: &[i64], mask: &[&[i64]]) -> Option<Shape> {
    require(value.split_last()?.1 == key.split_last()?.1)?;
    let scores = scores(query, key)?;

    let fits = |mask: &&[i64]| mask.len() >= 2 && broadcast(&scores, mask).as_ref() == Some(&scores);
    require(mask.len() <= 1 && mask.iter().all(fits))?;
    product(&scores, value)
}

fn scores(query: &[i64], key: &[i64]) -> Option<Shape> {
    let (batch, [n_keys, width]) = key.split_last_chunk()?;
    product(query, &[batch, &[*width, *n_keys]].concat())
}

fn fits_bias(weight: &[i64], bias: &[&[i64]]) -> bool {
    is_fixed(weight) && bias.len() <= 1 && bias.iter().all(|bias| weight.get(..1) == Some(bias))
}

/// Returns a side that does not depend on the batch.
fn side(x: &[i64], dim: u8) -> Option<i64> {
    x.get(usize::from(dim)).copied().filter(|side| *side > 0)
}

fn with_side(x: &[i64], dim: u8, length: i64) -> Option<Shape> {
    side(x, dim)?;
    let mut shape = x.to_vec();
    shape[usize::from(dim)] = length;
    Some(shape)
}

fn is_fixed(shape: &[i64]) -> bool {
    shape.iter().all(|side| *side > 0)
}

fn are_distinct(dims: &[u8]) -> bool {
    dims.iter().sorted().dedup().count() == dims.len()
}

/// libtorch converts such a setting to the type of the tensor, and fails if it overflows.
fn fits_float16(number: f64) -> bool {
    number.abs() <= half::f16::MAX.into()
}

fn is_epsilon(epsilon: f64) -> bool {
    (0.0..=1.0).contains(&epsilon)
}

fn require(condition: bool) -> Option<()> {
    condition.then_some(())
}
