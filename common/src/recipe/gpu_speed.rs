//! What makes a recipe slower on GPUs than it need be. Published presets keep their values, so their runs say it.

use super::{Dtype, Recipe, Reduction, automatic};

impl Recipe {
    /// Returns the options with which a new run of this recipe would be faster on GPUs.
    pub fn faster_on_gpus(&self) -> Option<String> {
        let training = &self.training;
        if self.name == automatic::NAME || training.linear.is_some() {
            return None;
        }

        let mut options = Vec::new();
        if training.dtype == Dtype::Float32 {
            options.push("--set dtype=bfloat16 (float16 on a V100, RTX 2080 Ti or T4)");
        }
        if training.reduction == Reduction::Exact && !self.run.deterministic {
            options.push("--set reduction=float");
        }
        (!options.is_empty()).then(|| options.join(" and "))
    }
}

#[cfg(test)]
mod tests {
    use crate::recipe::resolve::{RecipeSource, resolve};

    fn published(sets: &str) -> crate::Recipe {
        let sets: Vec<String> = sets.split_whitespace().map(str::to_owned).collect();
        resolve(RecipeSource::Preset("8x_v100_100e"), &sets, None).unwrap()
    }

    #[test]
    fn only_options_that_are_missing_are_named() {
        let names = |sets| {
            let options = published(sets).faster_on_gpus().unwrap_or_default();
            ["dtype=bfloat16", "reduction=float"].map(|option| options.contains(option))
        };
        assert_eq!(names(""), [true, true]);
        assert_eq!(names("dtype=bfloat16"), [false, true]);
        assert_eq!(names("run.deterministic=true"), [true, false]);
        assert_eq!(published("dtype=bfloat16 reduction=float").faster_on_gpus(), None);
    }

    #[test]
    fn tf32_is_on_unless_a_key_forbids_it() {
        let uses =
            ["", "run.tf32=false", "run.deterministic=true"].map(|sets| published(sets).run.uses_tf32());
        assert_eq!(uses, [true, false, false]);
    }

    #[test]
    fn loader_threads_follow_the_cores_of_a_gpu_unless_they_are_given() {
        for (sets, n_gpus, n_cores, expected) in [
            ("", 8, 96, 11),
            ("", 8, 4, 2),
            ("", 1, 256, 32),
            ("run.loader_threads=2", 8, 96, 2),
            ("run.loader_threads=3 run.more_loader_threads=true", 8, 96, 11),
        ] {
            let mut run = published(sets).run;
            run.fit_to_gpus(n_gpus, n_cores);
            assert_eq!(run.loader_threads, expected, "{sets} {n_gpus} {n_cores}");
        }
    }
}
