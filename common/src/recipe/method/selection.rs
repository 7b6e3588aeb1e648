//! Makes `loss`, `loss_function` and `teacher_norm` agree with whichever of them the highest layer has set, and gives a preset the keys of
//! its method.

use toml::Table;

use super::Method;
use crate::recipe::layers::Layers;
use crate::recipe::{LossFunction, Recipe, ValueOrigin, key, presets};

const LOSS: &str = key::loss.key.name;
const PROGRAM: &str = key::loss_function.key.name;

impl Layers {
    /// Returns the keys of a preset. That of a published method lies on the keys of its method.
    pub(in crate::recipe) fn keys_of_preset(name: &str) -> Option<Table> {
        let own = presets::find(name)?;
        if !presets::of_methods().iter().any(|preset| preset == name) {
            return Some(own);
        }

        let method = Method::of_name(own.get(LOSS)?.as_str()?)?;
        let mut model = Recipe::default().model;
        if let Some(arch) = own.get(key::arch.name) {
            model.arch = arch.clone().try_into().ok()?;
        }
        let mut layers = Self::default();
        for (key, value) in method.keys(&model) {
            layers.put(&key, value, &ValueOrigin::Default);
        }
        layers.lay(own, |_| ValueOrigin::Default);
        Some(layers.table)
    }

    /// `former` has the layers below the request. `--loss` puts its name or its file into `loss_function`.
    pub(in crate::recipe) fn select_method(&mut self, former: &Self) {
        let Some(stated) = self.method() else {
            return;
        };
        let of_loss = self.origin(LOSS);
        let of_program = self.origin(PROGRAM);
        let order = of_program.precedence().cmp(&of_loss.precedence());
        let given = self.text(PROGRAM).to_owned();

        // A begun run keeps its teacher or its lack of one, and so does a user who has said which a loss gets.
        let fixed = match former.origin(LOSS) {
            _ if stated.is_custom() && of_loss.is_users() && order.is_le() => Some(stated),
            ValueOrigin::Stored => former.method(),
            _ => None,
        };

        if Method::of_name(&given).is_some() {
            self.put(PROGRAM, former.text(PROGRAM).into(), &former.origin(PROGRAM));
            if order.is_ge() || stated.is_custom() {
                self.put(LOSS, given.into(), &of_program);
            }
        } else if order.is_gt() && !given.is_empty() {
            let has_teacher = fixed.map(Method::has_momentum_teacher).or(needs_teacher(&given));
            let custom = Method::custom(has_teacher.unwrap_or(stated.has_momentum_teacher()));
            let own = former.method().filter(|_| given == former.text(PROGRAM));
            self.put(LOSS, own.unwrap_or(custom).name().into(), &of_program);
            return;
        }
        self.follow_name(former, fixed);
    }

    fn follow_name(&mut self, former: &Self, fixed: Option<Method>) {
        let origin = self.origin(LOSS);
        let is_above = |key: &str| origin.precedence() > self.origin(key).precedence();
        let norm = match self.text(LOSS) {
            "momentum2_teacher" => Some("momentum"),
            "byol" if self.text(key::teacher_norm.name) != "synchronised" => Some("batch"),
            _ => None,
        };

        if let Some(norm) = norm.filter(|_| is_above(key::teacher_norm.name)) {
            self.put(key::teacher_norm.name, norm.into(), &origin);
        } else if let Some(method) = self.method()
            && let Some(program) = method.program().filter(|_| is_above(PROGRAM))
        {
            // A run keeps the program that it began with.
            let own = Some(former.text(PROGRAM)).filter(|_| former.method() == Some(method));
            self.put(PROGRAM, own.unwrap_or(&program).into(), &origin);
            let has_teacher = fixed.unwrap_or(method).has_momentum_teacher();
            if has_teacher != method.has_momentum_teacher() {
                self.put(LOSS, Method::custom(has_teacher).name().into(), &origin);
            }
        }
    }

    fn method(&self) -> Option<Method> {
        Method::of_name(self.text(LOSS))
    }
}

/// Returns `None` for a function of one pair of views, which keeps the targets of the loss that it replaces.
fn needs_teacher(program: &str) -> Option<bool> {
    let function = LossFunction::parse(program).ok()?;
    function.takes_all_views().then(|| function.uses("targets"))
}
