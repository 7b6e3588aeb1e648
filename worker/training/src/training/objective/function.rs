//! Runs a user's loss, node by node. libtorch's autograd gives its gradients.
//!
//! A file can be damaged, or not fit the run. So [`admit`] tries it on the CPU before a generation trains, where a wrong index is an
//! error rather than the end of a GPU's context.

mod operators;

use std::panic::{AssertUnwindSafe, catch_unwind};

use anyhow::{Context, bail, ensure};
use m2t_common::recipe::{LossArgument, LossFunction, LossNode, Recipe};
use m2t_torch::TorchError;
use tch::{Device, Kind, TchError, Tensor};

use operators::{Call, Value};

/// What the student makes of a view. The last output has the kind of the state, and the others may have 16 bits.
#[derive(Debug)]
pub struct ViewOutputs {
    /// [B, d].
    pub features: Tensor,
    /// [B, z].
    pub projection: Tensor,
    /// [B, z]. A student without a teacher has none.
    pub prediction: Option<Tensor>,
}

impl ViewOutputs {
    /// Returns the output of the student's last layer.
    pub fn last(&self) -> &Tensor {
        self.prediction.as_ref().unwrap_or(&self.projection)
    }
}

/// Fails unless the recipe's loss runs forwards and backwards for a slice of `n_images`.
pub fn admit(recipe: &Recipe, n_images: u32) -> anyhow::Result<()> {
    let Some(function) = recipe.training.function().map_err(anyhow::Error::msg)? else {
        return Ok(());
    };

    let kind = m2t_encoder::state::kind(recipe);
    let widths = [recipe.model.feature_width(), recipe.model.low_dim.into()];
    let noise = |width: i64, phase: f64| {
        let numbers = Tensor::arange(i64::from(n_images) * width, (Kind::Double, Device::Cpu));
        let values = (numbers + phase).square().sin().view([-1, width]);
        values.to_kind(kind).set_requires_grad(true)
    };
    let view = ViewOutputs {
        features: noise(widths[0], 0.1),
        projection: noise(widths[1], 0.2),
        prediction: Some(noise(widths[1], 0.3)),
    };
    let target = noise(widths[1], 0.4).set_requires_grad(recipe.method().has_own_targets());

    // An error of libtorch must not look like one that may pass.
    tch::with_grad(|| try_passes(&function, &view, &target)).map_err(|error| {
        anyhow::anyhow!(
            "the loss {} cannot run on {n_images} images with low_dim = {} and feature_dim = {}: {}",
            function.name,
            widths[1],
            widths[0],
            describe(error)
        )
    })
}

fn try_passes(function: &LossFunction, view: &ViewOutputs, target: &Tensor) -> anyhow::Result<()> {
    let total = terms(function, view, target)?.sum(None);
    ensure!(total.requires_grad(), "no term has a gradient");
    Ok(total.f_backward()?)
}

/// Returns the terms as a vector. If the values of a step make an operator fail, they are NaN, as if it had computed that.
///
/// # Panics
/// If the GPU fails, as tch does.
pub(super) fn terms_or_nan(function: &LossFunction, view: &ViewOutputs, target: &Tensor) -> Tensor {
    terms(function, view, target).unwrap_or_else(|error| {
        let text = format!("{error:#}");
        assert!(m2t_torch::cuda::CudaError::in_message(&text).is_none(), "{text}");
        tracing::warn!("the loss {} fails: {}", function.name, describe(error));
        target.new_full(
            [function.terms.len() as i64],
            f64::NAN,
            (target.kind(), target.device()),
        )
    })
}

/// Returns the terms as a vector, in the kind of `target`.
pub fn terms(function: &LossFunction, view: &ViewOutputs, target: &Tensor) -> anyhow::Result<Tensor> {
    let writes_in_place = function.uses("copy");
    let mut values: Vec<Value> = Vec::new();
    for (number, node) in function.nodes.iter().enumerate() {
        let value = match input(&node.operator, view, target) {
            // Other views and the backward pass still need the inputs.
            Some(input) if writes_in_place && !input.is_number => Value::of_tensor(input.tensor.copy()),
            Some(input) => input,
            None => {
                run(node, &values, target).with_context(|| format!("node {number}, {}", node.operator))?
            }
        };
        values.push(value);
    }

    let mut terms = Vec::new();
    for (name, node) in &function.terms {
        let Value { tensor, is_number } = &values[*node];
        ensure!(
            !is_number && tensor.numel() == 1,
            "the term {name} is no scalar tensor"
        );
        terms.push(tensor.f_to_kind(target.kind())?.f_reshape([1])?);
    }
    Ok(Tensor::f_cat(&terms, 0)?)
}

fn input(name: &str, view: &ViewOutputs, target: &Tensor) -> Option<Value> {
    let tensor = |x: &Tensor| Value::of_tensor(x.to_kind(target.kind()));
    let size = |x: &Tensor, dim: usize| Value::of_number(Tensor::from(x.size()[dim]));
    Some(match name {
        "features" => tensor(&view.features),
        "projection" => tensor(&view.projection),
        "prediction" => tensor(view.prediction.as_ref()?),
        "target" => tensor(target),
        "images" => size(target, 0),
        "low_dim" => size(target, 1),
        "feature_dim" => size(&view.features, 1),
        _ => return None,
    })
}

fn run(node: &LossNode, values: &[Value], like: &Tensor) -> anyhow::Result<Value> {
    // These take their numbers with all digits, where arithmetic takes the kind of the run.
    let is_exact = ["constant", "double"].contains(&node.operator.as_str());
    let literal_kind = if is_exact { Kind::Double } else { like.kind() };
    let argument = |argument: &LossArgument| match *argument {
        LossArgument::Node(node) => Value {
            tensor: values[node].tensor.shallow_clone(),
            is_number: values[node].is_number,
        },
        LossArgument::Integer(number) => Value::of_number(Tensor::from(number)),
        LossArgument::Float(number) => Value::of_number(Tensor::from(number).to_kind(literal_kind)),
    };

    let call = Call {
        arguments: node.arguments.iter().map(argument).collect(),
        kind: like.kind(),
        device: like.device(),
    };
    if node.operator == "require" && call.integer(0)? == 0 {
        bail!(
            "it needs {}; change that size, or save the loss for this one, as with m2t.save_loss(…, feature_dim=N)",
            node.comment
        );
    }

    // Even the fallible functions of tch panic if they have a scalar argument.
    catch_unwind(AssertUnwindSafe(|| call.run(&node.operator))).unwrap_or_else(|panic| {
        let text = panic.downcast_ref::<String>().cloned().unwrap_or_default();
        Err(TchError::Torch(text).into())
    })
}

/// Returns one line, without libtorch's stack.
fn describe(error: anyhow::Error) -> String {
    let place = error.to_string();
    let whole = format!("{error:#}");
    match error.downcast::<TchError>() {
        Ok(cause) if cause.to_string() == place => TorchError::from(cause).to_string(),
        Ok(cause) => format!("{place}: {}", TorchError::from(cause)),
        Err(_) => whole,
    }
}
