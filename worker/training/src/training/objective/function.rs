//! Runs a user's loss, node by node. libtorch's autograd gives its gradients.
//!
//! A file can be damaged, or not fit the run. So [`admit`] tries it on the CPU before the run begins, where a wrong index is an
//! error rather than the end of a GPU's context.

mod operators;

use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};

use anyhow::{Context, bail, ensure};
use m2t_common::Step;
use m2t_common::recipe::random::RandomStream;
use m2t_common::recipe::{LossArgument, LossFunction, LossNode, Recipe};
use m2t_torch::TorchError;
use m2t_torch::stream::{constant, upload};
use tch::{Device, Kind, TchError, Tensor};

use operators::{Call, Value};

/// What the student makes of a view. The last output has the kind of the state, and the others may have 16 bits.
#[derive(Debug)]
pub struct ViewOutputs {
    /// [B, d].
    pub features: Tensor,
    /// [B, z].
    pub projection: Tensor,
    /// [B, z]. Absent unless the student has a predictor.
    pub prediction: Option<Tensor>,
}

impl ViewOutputs {
    /// Returns the output of the student's last layer.
    pub fn last(&self) -> &Tensor {
        self.prediction.as_ref().unwrap_or(&self.projection)
    }

    /// Takes apart `n` views that have passed the student as one batch.
    pub(super) fn split(&self, n: i64) -> impl Iterator<Item = Self> + use<> {
        let mut predictions = self.prediction.as_ref().map(|all| all.chunk(n, 0).into_iter());
        let pairs = self
            .features
            .chunk(n, 0)
            .into_iter()
            .zip(self.projection.chunk(n, 0));
        pairs.map(move |(features, projection)| Self {
            features,
            projection,
            prediction: predictions.as_mut().and_then(Iterator::next),
        })
    }

    /// Returns an empty sum. In a loss it gives every layer a gradient, if only of zeros, so that no bucket waits for an unused predictor.
    pub(super) fn zero(&self) -> Tensor {
        self.last().narrow(0, 0, 0).sum(None)
    }
}

/// What the calls of a loss in one step share.
#[derive(Debug)]
pub struct LossContext {
    sizes: BTreeMap<&'static str, i64>,
    /// The share of the run that is done.
    progress: f64,
    /// With which the teacher has just followed the student.
    pub teacher_momentum: f64,
    /// For each term of the last call, whether it lacks a gradient.
    is_measure: Vec<bool>,
    random: RandomStream,
    options: (Kind, Device),
    /// Parameters and buffers, in the order of the file. A call replaces the buffers that it changes, and writes to none.
    pub variables: Vec<Tensor>,
    /// The large tensors of the file, for the first values of the state.
    stored: Option<Tensor>,
}

/// Two vectors with a value for each term of a loss.
pub(super) struct Terms {
    pub(super) logged: Tensor,
    pub(super) minimised: Tensor,
}

/// The tensors of one call, by the names of its parameters.
pub type LossInputs = Vec<(&'static str, Tensor)>;

/// What a recipe says about the calls of its loss.
#[derive(Clone, Debug)]
pub struct LossSetting {
    /// See [`Recipe::size_for_loss`].
    pub sizes: BTreeMap<&'static str, i64>,
    pub seed: u64,
    pub kind: Kind,
}

impl LossSetting {
    pub fn of(recipe: &Recipe) -> Self {
        let size = |name| Some((name, recipe.size_for_loss(name)?));
        Self {
            sizes: ["low_dim", "feature_dim", "views", "large_views"]
                .into_iter()
                .filter_map(size)
                .collect(),
            seed: recipe.training.seed,
            kind: m2t_encoder::state::kind(recipe),
        }
    }

    /// Returns the context of a step, without a state. Its random numbers are the same on every device.
    pub fn at(&self, step: Step, share_left: f64, n_images: i64, device: Device) -> LossContext {
        let mut sizes = self.sizes.clone();
        sizes.insert("images", n_images);
        LossContext {
            sizes,
            progress: 1.0 - share_left,
            teacher_momentum: 1.0,
            is_measure: Vec::new(),
            random: RandomStream::new("loss", &[self.seed, step.0]),
            options: (self.kind, device),
            variables: Vec::new(),
            stored: None,
        }
    }
}

impl ViewOutputs {
    /// Returns the inputs of a loss that is called for each pair of views.
    pub fn with_target(&self, target: &Tensor) -> LossInputs {
        let all = [
            ("features", &self.features),
            ("projection", &self.projection),
            ("target", target),
        ];
        let all = all.into_iter().chain(
            self.prediction
                .as_ref()
                .map(|prediction| ("prediction", prediction)),
        );
        all.map(|(name, tensor)| (name, tensor.shallow_clone())).collect()
    }
}

/// Returns the inputs of a loss that takes all views at once.
pub fn of_all_views(views: &[ViewOutputs], targets: &[Tensor]) -> LossInputs {
    let stack = |part: fn(&ViewOutputs) -> Option<&Tensor>| {
        Some(Tensor::stack(
            &views.iter().map(part).collect::<Option<Vec<_>>>()?,
            0,
        ))
    };
    let all = [
        ("features", stack(|view| Some(&view.features))),
        ("projections", stack(|view| Some(&view.projection))),
        ("predictions", stack(|view| view.prediction.as_ref())),
        ("targets", Some(Tensor::stack(targets, 0))),
    ];
    all.into_iter()
        .filter_map(|(name, tensor)| Some((name, tensor?)))
        .collect()
}

/// Returns the first values of the loss's state, on the CPU. Without the `stored` tensors of its file, noise takes their place.
pub fn first_state(
    recipe: &Recipe,
    function: &LossFunction,
    stored: Option<Tensor>,
) -> anyhow::Result<Vec<Tensor>> {
    let mut context = LossContext {
        random: RandomStream::new("first state of the loss", &[recipe.training.seed]),
        stored,
        ..LossSetting::of(recipe).at(Step(0), 1.0, recipe.training.batch.into(), Device::Cpu)
    };
    let tensors = recipe.loss_state();
    ensure!(
        tensors.len() == function.state.len(),
        "its state has no valid shape"
    );
    let values = context.evaluate(function, &function.start, &Vec::new())?;

    let mut state = Vec::new();
    for (declared, tensor) in function.state.iter().zip(tensors) {
        state.push(
            values[declared.node]
                .tensor
                .f_to_kind(context.options.0)?
                .f_reshape(tensor.shape)?,
        );
    }
    Ok(state)
}

/// Fails unless the recipe's loss runs forwards and backwards on `n_images`.
pub fn admit(recipe: &Recipe, n_images: u32) -> anyhow::Result<()> {
    let Some(function) = recipe.training.function().map_err(anyhow::Error::msg)? else {
        return Ok(());
    };

    // The recipe has checked the sizes of a published program, whose trial could take gigabytes.
    if recipe.method().program().as_ref() == Some(&recipe.training.loss_function) {
        return Ok(());
    }

    // An error of libtorch must not look like one that may pass.
    tch::with_grad(|| try_passes(recipe, &function, n_images.into())).map_err(|error| {
        anyhow::anyhow!(
            "the loss {} cannot run on {n_images} images with low_dim = {} and feature_dim = {}: {}",
            function.name,
            recipe.model.low_dim,
            recipe.model.feature_width(),
            describe(error)
        )
    })
}

fn try_passes(recipe: &Recipe, function: &LossFunction, n_images: i64) -> anyhow::Result<()> {
    let mut context = LossSetting::of(recipe).at(Step(0), 0.5, n_images, Device::Cpu);
    let first = first_state(recipe, function, None)?
        .into_iter()
        .zip(&function.state);
    context.variables = first
        .map(|(tensor, declared)| tensor.copy().set_requires_grad(declared.is_parameter))
        .collect();

    let mut phase = 0.0;
    let mut noise = |width: &str| {
        phase += 0.1;
        let numbers = Tensor::arange(n_images * context.sizes[width], (Kind::Double, Device::Cpu));
        let values = (numbers + phase).square().sin().view([n_images, -1]);
        values.to_kind(context.options.0).set_requires_grad(true)
    };
    let views = Vec::from_iter((0..context.sizes["views"]).map(|_| ViewOutputs {
        features: noise("feature_dim"),
        projection: noise("low_dim"),
        prediction: Some(noise("low_dim")),
    }));
    let learns = recipe.method().has_own_targets();
    let targets =
        Vec::from_iter((0..context.sizes["large_views"]).map(|_| noise("low_dim").set_requires_grad(learns)));

    let inputs = if function.takes_all_views() {
        of_all_views(&views, &targets)
    } else {
        views[0].with_target(&targets[1])
    };
    let total = context.terms(function, &inputs)?.sum(None);
    ensure!(total.requires_grad(), "no term has a gradient");
    Ok(total.f_backward()?)
}

impl LossContext {
    /// Returns the terms as a vector. If the values of a step make an operator fail, they are NaN, as if it had computed that.
    ///
    /// # Panics
    /// If the GPU fails, as tch does.
    pub(super) fn terms_or_nan(&mut self, function: &LossFunction, inputs: &LossInputs) -> Tensor {
        self.terms(function, inputs).unwrap_or_else(|error| {
            let text = format!("{error:#}");
            assert!(m2t_torch::cuda::CudaError::in_message(&text).is_none(), "{text}");
            tracing::warn!("the loss {} fails: {}", function.name, describe(error));
            Tensor::full([function.terms.len() as i64], f64::NAN, self.options)
        })
    }

    /// A term without a gradient, such as an accuracy, is only logged. It is a mean over the calls, whose factors add up to `n_calls`,
    /// and 0 where it is not finite.
    pub(super) fn measured(&self, terms: &Tensor, n_calls: f64) -> Terms {
        let logged = terms.detach();
        if !self.is_measure.contains(&true) || !terms.requires_grad() {
            return Terms {
                logged,
                minimised: terms.shallow_clone(),
            };
        }

        let is_measure = constant(&self.is_measure, terms.device());
        Terms {
            logged: (&logged / n_calls)
                .nan_to_num(0.0, 0.0, 0.0)
                .where_self(&is_measure, &logged),
            minimised: terms.masked_fill(&is_measure, 0),
        }
    }

    /// Returns the terms as a vector, in the kind of the state.
    pub fn terms(&mut self, function: &LossFunction, inputs: &LossInputs) -> anyhow::Result<Tensor> {
        let values = self.evaluate(function, &function.nodes, inputs)?;
        let kind = self.options.0;

        let mut terms = Vec::new();
        for (name, node) in &function.terms {
            let Value { tensor, is_number } = &values[*node];
            ensure!(
                !is_number && tensor.numel() == 1,
                "the term {name} is no scalar tensor"
            );
            terms.push(tensor.f_to_kind(kind)?.f_reshape([1])?);
        }
        self.is_measure = Vec::from_iter(terms.iter().map(|term| !term.requires_grad()));
        for &(place, node) in &function.updates {
            let Value { tensor, is_number } = &values[node];
            let buffer = self
                .variables
                .get_mut(place)
                .filter(|_| !is_number)
                .context("an update has no buffer")?;
            *buffer = tensor.f_detach()?.f_to_kind(kind)?.f_reshape(buffer.size())?;
        }
        Ok(Tensor::f_cat(&terms, 0)?)
    }

    fn evaluate(
        &mut self,
        function: &LossFunction,
        nodes: &[LossNode],
        inputs: &LossInputs,
    ) -> anyhow::Result<Vec<Value>> {
        let writes_in_place = nodes.iter().any(|node| node.operator == "copy");
        let last_uses = last_uses(function, nodes);
        let mut values: Vec<Value> = Vec::new();
        for (number, node) in nodes.iter().enumerate() {
            let call = self.call(node, &values);
            let place = || format!("node {number}, {}", node.operator);
            let value = match self
                .input(function, &node.operator, &call, inputs)
                .with_context(place)?
            {
                // Other views, the backward pass and the state still need the inputs.
                Some(input) if writes_in_place && !input.is_number => Value::of_tensor(input.tensor.copy()),
                Some(input) => input,
                None => run(node, &call).with_context(place)?,
            };
            values.push(value);

            // The scores of a large batch have gigabytes.
            for used in used_by(node).filter(|used| last_uses[*used] == Some(number)) {
                values[used].tensor = Tensor::new();
            }
        }
        Ok(values)
    }

    /// Returns `None` for an operator that reads only its arguments.
    fn input(
        &mut self,
        function: &LossFunction,
        name: &str,
        call: &Call,
        inputs: &LossInputs,
    ) -> anyhow::Result<Option<Value>> {
        let (kind, device) = self.options;
        if let Some((_, tensor)) = inputs.iter().find(|(own, _)| *own == name) {
            // A term on the features of a frozen encoder is still a part of the loss.
            let is_frozen = name == "features" && !tensor.requires_grad();
            let tensor = tensor.to_kind(kind);
            let tensor = if is_frozen {
                tensor.detach().set_requires_grad(true)
            } else {
                tensor
            };
            return Ok(Some(Value::of_tensor(tensor)));
        }
        if let Some(size) = self.sizes.get(name) {
            return Ok(Some(Value::of_number(Tensor::from(*size))));
        }

        let place = || anyhow::Ok(usize::try_from(call.integer(0)?)?);
        let mut noise = |shape: Vec<i64>| {
            // Neither 0 nor 1, whose normal quantiles are infinite.
            let draw = |_| ((self.random.bits() >> 12) as f64 + 0.5) * 2f64.powi(-52);
            let n: i64 = shape.iter().product();
            upload(&Vec::from_iter((0..n).map(draw)), device).f_reshape(shape)
        };
        Ok(Some(match name {
            "number" => {
                let (_, number) = function.keys.get(place()?).context("there is no such key")?;
                let whole = number.as_i64().map(Tensor::from);
                Value::of_number(whole.unwrap_or_else(|| Tensor::from(number.as_f64().unwrap_or(f64::NAN))))
            }
            "progress" => Value::of_tensor(Tensor::full([0; 0], self.progress, self.options)),
            "teacher_momentum" => Value::of_tensor(Tensor::full([0; 0], self.teacher_momentum, self.options)),
            "state" => Value::of_tensor(
                self.variables
                    .get(place()?)
                    .context("the state has no such tensor")?
                    .shallow_clone(),
            ),
            "uniform" => Value::of_tensor(noise(call.new_shape(0)?)?),
            "stored" => {
                let shape = call.new_shape(1)?;
                let tensor = match &self.stored {
                    Some(all) => all
                        .f_narrow(0, call.integer(0)?, shape.iter().product())?
                        .f_reshape(shape)?,
                    None => noise(shape)?,
                };
                Value::of_tensor(tensor.f_to_kind(kind)?)
            }
            _ => return Ok(None),
        }))
    }

    fn call(&self, node: &LossNode, values: &[Value]) -> Call {
        let (kind, device) = self.options;
        // These take their numbers with all digits, where arithmetic takes the kind of the run.
        let is_exact = ["constant", "double"].contains(&node.operator.as_str());
        let literal_kind = if is_exact { Kind::Double } else { kind };
        let argument = |argument: &LossArgument| match *argument {
            LossArgument::Node(node) => Value {
                tensor: values[node].tensor.shallow_clone(),
                is_number: values[node].is_number,
            },
            LossArgument::Integer(number) => Value::of_number(Tensor::from(number)),
            LossArgument::Float(number) => Value::of_number(Tensor::from(number).to_kind(literal_kind)),
        };

        let arguments = node.arguments.iter().map(argument).collect();
        Call {
            arguments,
            kind,
            device,
        }
    }
}

/// Returns for each of the `nodes` the last one that reads it; `None` for a result.
fn last_uses(function: &LossFunction, nodes: &[LossNode]) -> Vec<Option<usize>> {
    let mut last_uses = vec![None; nodes.len()];
    for (number, node) in nodes.iter().enumerate() {
        used_by(node).for_each(|used| last_uses[used] = Some(number));
    }

    let terms = function.terms.iter().map(|(_, node)| *node);
    let updates = function.updates.iter().map(|(_, node)| *node);
    let first_values = function.state.iter().map(|tensor| tensor.node);
    for result in terms
        .chain(updates)
        .chain(first_values)
        .filter(|node| *node < nodes.len())
    {
        last_uses[result] = None;
    }
    last_uses
}

fn used_by(node: &LossNode) -> impl Iterator<Item = usize> {
    node.arguments.iter().filter_map(|argument| match argument {
        LossArgument::Node(used) => Some(*used),
        LossArgument::Integer(_) | LossArgument::Float(_) => None,
    })
}

fn run(node: &LossNode, call: &Call) -> anyhow::Result<Value> {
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
