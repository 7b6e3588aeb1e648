//! Explains why tensors do not fit a network, with the cure that works for this import.

use m2t_common::recipe::Recipe;

use super::source::ImportSource;
use super::tensor_mapping::TensorMismatch;
use super::{Import, ImportError, layers};

impl Import {
    pub(super) fn misfit(
        &self,
        mismatch: &TensorMismatch,
        source: &ImportSource,
        recipe: &Recipe,
    ) -> ImportError {
        let network = layers::network(source);
        let own = layers::of_recipe(recipe);
        let others = network.iter().flatten().filter(|set| !own.contains(set));
        let others: Vec<String> = others.map(|set| format!("--set {set}")).collect();
        let cure = match mismatch {
            TensorMismatch::NoFloats(..) => "give the weights as they were before quantisation".to_owned(),
            TensorMismatch::Unreadable(_) => "check the disk, and try again".to_owned(),
            TensorMismatch::NotFinite(_) => "give an earlier checkpoint of that training".to_owned(),
            _ if !others.is_empty() => {
                format!("the recipe names another network, so add {}", others.join(" "))
            }
            TensorMismatch::NoEncoder { .. } => "give the weights of the recipe's network".to_owned(),
            TensorMismatch::Shapes(_) => format!(
                "give the weights of a plain {} for RGB images{}",
                recipe.model.arch,
                recipe
                    .model
                    .arch
                    .resnet()
                    .map_or("", |_| ", which a wide ResNet or a ResNeXt is not")
            ),
            TensorMismatch::Missing(_) => {
                format!(
                    "{} keeps their initial values",
                    self.advice(&["allow-missing".to_owned()])
                )
            }
            TensorMismatch::Extra(_) => format!(
                "{} leaves them out, which is right for a head and wrong for a part of the encoder",
                self.advice(&["allow-extra".to_owned()])
            ),
        };
        self.refuse(&format!("does not fit the network: {mismatch}; {cure}"))
    }
}
