//! All operators that a user's loss may run. None reads more than its arguments, and no shape depends on a tensor's values.
//!
//! `python/m2t/_loss/rules.py` writes ATen's operators with these. Reductions keep their dimensions.

use anyhow::{Context, Result, bail, ensure};
use itertools::{EitherOrBoth, Itertools};
use m2t_common::recipe::LossFunction;
use m2t_torch::stream::upload;
use tch::{Device, Kind, Scalar, TchError, Tensor};

const MOST_DIMENSIONS: usize = 8;

pub(super) struct Value {
    pub(super) tensor: Tensor,
    /// Whether it follows from sizes and literals alone. It is then a scalar on the CPU, so reading it waits for no GPU.
    pub(super) is_number: bool,
}

pub(super) struct Call {
    pub(super) arguments: Vec<Value>,
    /// What the operator `float` converts to.
    pub(super) kind: Kind,
    pub(super) device: Device,
}

type Unary = fn(&Tensor) -> Result<Tensor, TchError>;
type Binary = fn(&Tensor, &Tensor) -> Result<Tensor, TchError>;

impl Value {
    pub(super) fn of_tensor(tensor: Tensor) -> Self {
        Self {
            tensor,
            is_number: false,
        }
    }

    pub(super) fn of_number(tensor: Tensor) -> Self {
        Self {
            tensor,
            is_number: true,
        }
    }
}

impl Call {
    pub(super) fn run(&self, operator: &str) -> Result<Value> {
        if let Some(tensor) = self.elementwise(operator)? {
            let is_number = self.arguments.iter().all(|argument| argument.is_number);
            return Ok(Value { tensor, is_number });
        }

        let tensor = match operator {
            "constant" => {
                let numbers: Vec<f64> = (0..self.arguments.len()).map(|i| self.float(i)).try_collect()?;
                upload(&numbers, self.device)
            }
            "full" => Tensor::f_full(
                self.shape(1)?,
                self.scalar(0)?,
                (self.number(0)?.kind(), self.device),
            )?,
            "arange" => Tensor::f_arange(
                self.new_shape(0)?.iter().product::<i64>(),
                (Kind::Int64, self.device),
            )?,
            "eye" => {
                admit(&self.integers(0)?)?;
                Tensor::f_eye_m(self.integer(0)?, self.integer(1)?, (self.kind, self.device))?
            }
            "where" => {
                let [mask, a, b] = [self.tensor(0)?, self.tensor(1)?, self.tensor(2)?];
                admit(&broadcast(&mask.size(), &broadcast(&a.size(), &b.size())))?;
                a.f_where_self(mask, b)?
            }
            "cat" => {
                let parts: Vec<_> = (1..self.arguments.len()).map(|i| self.tensor(i)).try_collect()?;
                admit(&[parts.iter().map(|part| part.numel() as i64).sum()])?;
                Tensor::f_cat(&parts, self.integer(0)?)?
            }
            _ => self.of_tensor(operator, self.tensor(0)?)?,
        };
        Ok(Value::of_tensor(tensor))
    }

    /// Returns `None` unless the operator also applies to numbers.
    fn elementwise(&self, operator: &str) -> Result<Option<Tensor>> {
        let kind = match operator {
            "float" => Some(self.kind),
            "double" => Some(Kind::Double),
            "long" => Some(Kind::Int64),
            "bool" | "require" => Some(Kind::Bool),
            _ => None,
        };

        Ok(Some(if let Some(kind) = kind {
            self.value(0)?.tensor.f_to_kind(kind)?
        } else if let Some(function) = unary(operator) {
            function(&self.value(0)?.tensor)?
        } else if let Some(function) = binary(operator) {
            let [a, b] = [&self.value(0)?.tensor, &self.value(1)?.tensor];
            admit(&broadcast(&a.size(), &b.size()))?;
            function(a, b)?
        } else {
            return Ok(None);
        }))
    }

    fn of_tensor(&self, operator: &str, x: &Tensor) -> Result<Tensor> {
        Ok(match operator {
            "detach" => x.f_detach()?,
            "clone" => copied(&x.f_empty_like()?, x)?,
            "contiguous" => copied(&Tensor::f_empty(x.size(), (x.kind(), x.device()))?, x)?,
            "copy" => copied(x, self.tensor(1)?)?,
            "pow_by" => x.f_pow_tensor_scalar(self.scalar(1)?)?,
            "clamp_min" => x.f_clamp_min(self.scalar(1)?)?,
            "clamp_max" => x.f_clamp_max(self.scalar(1)?)?,

            "sum" => x.f_sum_dim_intlist(self.integers(1)?, true, None)?,
            "mean" => x.f_mean_dim(self.integers(1)?, true, None)?,
            "amax" => x.f_amax(self.integers(1)?, true)?,
            "amin" => x.f_amin(self.integers(1)?, true)?,
            "logsumexp" => x.f_logsumexp(self.integers(1)?, true)?,
            "var" => x.f_var_correction(self.integers(2)?, self.scalar(1)?, true)?,
            "std" => x.f_std_correction(self.integers(2)?, self.scalar(1)?, true)?,
            "norm" => x.f_norm_scalaropt_dim(self.scalar(1)?, self.integers(2)?, true)?,
            "argmax" => x.f_argmax(self.integer(1)?, true)?,
            "argmin" => x.f_argmin(self.integer(1)?, true)?,
            "argsort" => x.f_argsort_stable(true, self.integer(1)?, self.integer(2)? != 0)?,
            "softmax" => x.f_softmax(self.integer(1)?, None)?,
            "log_softmax" => x.f_log_softmax(self.integer(1)?, None)?,
            "cumsum" => x.f_cumsum(self.integer(1)?, None)?,

            "reshape" => x.f_reshape(self.shape(1)?)?,
            "view" => x.f_view(&self.shape(1)?[..])?,
            "expand" => {
                let shape = self.shape(1)?;
                admit(&broadcast(&x.size(), &shape))?;
                x.f_expand(shape, false)?
            }
            "permute" => x.f_permute(self.integers(1)?)?,
            "flip" => x.f_flip(self.integers(1)?)?,
            "select" => x.f_select(self.integer(1)?, self.integer(2)?)?,
            "slice" => x.f_slice(
                self.integer(1)?,
                self.integer(2)?,
                self.integer(3)?,
                self.integer(4)?,
            )?,
            "diagonal" => x.f_diagonal(self.integer(1)?, self.integer(2)?, self.integer(3)?)?,
            "tril" => x.f_tril(self.integer(1)?)?,
            "triu" => x.f_triu(self.integer(1)?)?,

            // The count is given, so no GPU is asked for it.
            "true_positions" => {
                let count = self.new_shape(1)?.iter().product();
                x.f_reshape([-1])?.f_nonzero_static(count, -1)?.f_reshape([-1])?
            }
            "gather" => x.f_gather(self.integer(1)?, self.tensor(2)?, false)?,
            "scatter" => x.f_scatter(self.integer(1)?, self.tensor(2)?, self.tensor(3)?)?,
            "scatter_add" => x.f_scatter_add(self.integer(1)?, self.tensor(2)?, self.tensor(3)?)?,
            "index_select" => {
                let dim = self.integer(1)?;
                let index = self.tensor(2)?;
                admit(&[x.f_select(dim, 0)?.numel() as i64, index.numel() as i64])?;
                x.f_index_select(dim, index)?
            }
            _ => self.of_matrix(operator, x)?,
        })
    }

    fn of_matrix(&self, operator: &str, x: &Tensor) -> Result<Tensor> {
        // Reading the status of a factorisation would wait for the GPU.
        let unless_failed = |(y, status): (Tensor, Tensor)| {
            y.f_masked_fill(&status.f_ne(0)?.f_unsqueeze(-1)?.f_unsqueeze(-1)?, f64::NAN)
        };

        Ok(match operator {
            "matmul" => {
                let other = self.tensor(1)?;
                admit_product(x, other)?;
                x.f_matmul(other)?
            }
            "cdist" => {
                let other = self.tensor(1)?;
                admit_product(x, &other.f_transpose(-1, -2)?)?;
                Tensor::f_cdist(x, other, self.float(2)?, self.integer(3)?)?
            }
            "cholesky" => unless_failed(x.f_linalg_cholesky_ex(self.integer(1)? != 0, false)?)?,
            "inverse" => unless_failed(Tensor::f_linalg_inv_ex(x, false)?)?,
            "det" => Tensor::f_linalg_det(x)?,
            "det_sign" => Tensor::f_linalg_slogdet(x)?.0,
            "log_abs_det" => Tensor::f_linalg_slogdet(x)?.1,
            "svdvals" => x.f_svd(true, true)?.1,
            "eigvalsh" => x.f_linalg_eigvalsh(if self.integer(1)? == 0 { "L" } else { "U" })?,
            _ => bail!("m2t has no such operator"),
        })
    }

    fn value(&self, index: usize) -> Result<&Value> {
        self.arguments.get(index).context("an argument is missing")
    }

    fn tensor(&self, index: usize) -> Result<&Tensor> {
        let value = self.value(index)?;
        ensure!(!value.is_number, "a number stands for a tensor");
        Ok(&value.tensor)
    }

    fn number(&self, index: usize) -> Result<&Tensor> {
        let value = self.value(index)?;
        ensure!(value.is_number, "a tensor stands for a number");
        Ok(&value.tensor)
    }

    fn float(&self, index: usize) -> Result<f64> {
        Ok(self.number(index)?.f_double_value(&[])?)
    }

    pub(super) fn integer(&self, index: usize) -> Result<i64> {
        let number = self.float(index)?;
        ensure!(
            number.abs() <= 2f64.powi(40) && number.fract() == 0.0,
            "{number} is no size or index"
        );
        Ok(number as i64)
    }

    fn scalar(&self, index: usize) -> Result<Scalar> {
        Ok(match self.number(index)?.is_floating_point() {
            true => self.float(index)?.into(),
            false => self.integer(index)?.into(),
        })
    }

    /// Returns the arguments from `first` on.
    fn integers(&self, first: usize) -> Result<Vec<i64>> {
        (first..self.arguments.len()).map(|i| self.integer(i)).collect()
    }

    /// Returns a shape that leaves no side to be inferred.
    pub(super) fn new_shape(&self, first: usize) -> Result<Vec<i64>> {
        let shape = self.shape(first)?;
        ensure!(
            shape.iter().all(|side| *side >= 0),
            "a side of {shape:?} is negative"
        );
        Ok(shape)
    }

    fn shape(&self, first: usize) -> Result<Vec<i64>> {
        let shape = self.integers(first)?;
        admit(&shape)?;
        Ok(shape)
    }
}

fn unary(operator: &str) -> Option<Unary> {
    Some(match operator {
        "abs" => Tensor::f_abs,
        "neg" => Tensor::f_neg,
        "exp" => Tensor::f_exp,
        "expm1" => Tensor::f_expm1,
        "log" => Tensor::f_log,
        "log1p" => Tensor::f_log1p,
        "sqrt" => Tensor::f_sqrt,
        "rsqrt" => Tensor::f_rsqrt,
        "reciprocal" => Tensor::f_reciprocal,
        "sin" => Tensor::f_sin,
        "cos" => Tensor::f_cos,
        "sinc" => Tensor::f_sinc,
        "tan" => Tensor::f_tan,
        "acos" => Tensor::f_acos,
        "asin" => Tensor::f_asin,
        "atan" => Tensor::f_atan,
        "sinh" => Tensor::f_sinh,
        "cosh" => Tensor::f_cosh,
        "tanh" => Tensor::f_tanh,
        "erf" => Tensor::f_erf,
        "erfinv" => Tensor::f_erfinv,
        "lgamma" => Tensor::f_lgamma,
        "digamma" => Tensor::f_digamma,
        "sign" => Tensor::f_sign,
        "floor" => Tensor::f_floor,
        "ceil" => Tensor::f_ceil,
        "round" => Tensor::f_round,
        "trunc" => Tensor::f_trunc,
        "relu" => Tensor::f_relu,
        "sigmoid" => Tensor::f_sigmoid,
        "log_sigmoid" => Tensor::f_log_sigmoid,
        _ => return None,
    })
}

fn binary(operator: &str) -> Option<Binary> {
    Some(match operator {
        "add" => Tensor::f_add,
        "sub" => Tensor::f_sub,
        "mul" => Tensor::f_mul,
        "div" => Tensor::f_div,
        "pow" => Tensor::f_pow,
        "maximum" => Tensor::f_maximum,
        "minimum" => Tensor::f_minimum,
        "xlogy" => Tensor::f_xlogy,
        "logaddexp" => Tensor::f_logaddexp,
        "atan2" => Tensor::f_atan2,
        "eq" => Tensor::f_eq_tensor,
        "ne" => Tensor::f_ne_tensor,
        "lt" => Tensor::f_lt_tensor,
        "le" => Tensor::f_le_tensor,
        "gt" => Tensor::f_gt_tensor,
        "ge" => Tensor::f_ge_tensor,
        "and" => Tensor::f_logical_and,
        "or" => Tensor::f_logical_or,
        _ => return None,
    })
}

fn copied(into: &Tensor, source: &Tensor) -> Result<Tensor> {
    let mut into = into.shallow_clone();
    into.f_copy_(source)?;
    Ok(into)
}

/// Refuses a result before it is allocated.
fn admit(shape: &[i64]) -> Result<()> {
    let n_elements: f64 = shape.iter().map(|size| (*size).max(1) as f64).product();
    ensure!(
        n_elements <= LossFunction::MOST_ELEMENTS && shape.len() <= MOST_DIMENSIONS,
        "a tensor of the shape {shape:?} is too large"
    );
    Ok(())
}

fn admit_product(a: &Tensor, b: &Tensor) -> Result<()> {
    let shapes = [
        a.f_narrow(-1, 0, 1)?.size(),
        b.f_narrow((-2).max(-(b.dim() as i64)), 0, 1)?.size(),
    ];
    admit(&broadcast(&shapes[0], &shapes[1]))
}

/// Returns the shape of an elementwise result, if the two fit each other.
fn broadcast(a: &[i64], b: &[i64]) -> Vec<i64> {
    let pairs = a.iter().rev().zip_longest(b.iter().rev());
    let mut shape = Vec::from_iter(pairs.map(|pair: EitherOrBoth<_>| *pair.reduce(Ord::max)));
    shape.reverse();
    shape
}
