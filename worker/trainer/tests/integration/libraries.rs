//! Networks on their way between m2t and torchvision, timm, transformers and onnxruntime. Each script says what it compares.

use m2t_data::synth::{Synth, generate};

use crate::clients::run_clients;
use crate::{backbones, import};

const LIBRARIES: &str = "timm transformers.modeling_utils transformers.models.auto.image_processing_auto";

/// Returns a folder with photographs in `set`, which is `../set` for the scripts.
fn with_photographs() -> tempfile::TempDir {
    let folder = tempfile::tempdir().unwrap();
    let photographs = Synth {
        classes: 4,
        train_per_class: 12,
        val_per_class: 4,
        pixels: 40,
        ..Synth::new(folder.path().join("set"))
    };
    generate(&photographs).unwrap();
    folder
}

#[test]
fn resnets_and_mobilenets_equal_their_libraries_on_the_way_in_and_out() {
    let folder = with_photographs();
    let scripts = [
        "exports.py",
        "predictions.py",
        "mobilenet.py",
        "models.py",
        "save_weights.py .",
    ];
    if run_clients(folder.path(), LIBRARIES, &scripts).is_some() {
        import::assert_imported_to_the_bit(&folder.path().join("save_weights"));
    }
}

#[test]
fn vits_convnexts_and_modules_equal_their_libraries_on_the_way_in_and_out() {
    let folder = with_photographs();
    let names = std::env::var("M2T_BACKBONES").unwrap_or("tiny".to_owned());
    let scripts = [
        "vits.py",
        "families.py",
        "round_trip.py",
        "graphs.py",
        "module_features.py",
        "patches.py",
        "random_modules.py 0 10",
        &format!(
            "../../../../tests/clients/backbone_modules.py . {}",
            names.replace(',', " ")
        ),
    ];
    if run_clients(folder.path(), LIBRARIES, &scripts).is_some() {
        backbones::assert_equal_to_modules(&folder.path().join("backbone_modules"));
    }
}

mod soak {
    #[test]
    fn exporter_refuses_a_random_module_or_keeps_its_features_and_gradients() {
        let folder = tempfile::tempdir().unwrap();
        super::run_clients(folder.path(), "torch", &["random_modules.py 10 190"]);
    }
}
