//! The part of a card that shows how to use the file. Its code runs as it stands, and needs no m2t for ordinary images
//! and built-in networks.
//!
//! Names are written as strings of JSON, which are those of Python whatever they contain.

use m2t_common::network::Arch;
use serde_json::json;

use super::{ExportFormat, ExportScope, Head, Subject, like_source, named};
use crate::import::pretrained::ModelView;
use crate::source_form::SourceForm;
use m2t_common::network::family::Library;
use m2t_common::network::module::Module;

/// `remark` follows the code.
pub(super) fn section(subject: Subject<'_>, file: &str, remark: &str) -> String {
    if subject
        .in_source()
        .is_some_and(|form| needs_users_class(subject, form))
    {
        return format!(
            "## How to load it\n\nIt has the names and shapes of the weights that the run began with. Load it with the code that loads \
             these, and prepare images as for them. In Python, `m2t.embed({}, paths)` computes its features.\n{remark}",
            json!(file).to_string().replace('`', "\\x60")
        );
    }

    let code = match (subject.head, subject.export.what) {
        (Some(head), _) => of_classifier(subject, head, file),
        (None, ExportScope::All) => format!("```python\n{}\n```\n", load_encoder(subject, file)),
        (None, ExportScope::Encoder) => format!(
            "```python\n{}\n```\n\nThis leads from a file to its features:\n\n```python\n{}\n\n{}\n```\n",
            load_encoder(subject, file),
            read_image(subject),
            embed(subject, file)
        ),
    };

    let misfit = subject
        .misfit()
        .map(|why| format!("\nNote: {why}.\n"))
        .unwrap_or_default();
    format!(
        "## How to load it\n\n{code}{misfit}{remark}\n{}\n",
        describe_input(subject)
    )
}

/// Whether the source is no plain encoder of the library for which m2t can write the code.
fn needs_users_class(subject: Subject<'_>, form: &SourceForm) -> bool {
    let own = subject.library().as_ref().map(named::format_of);
    subject.export.like_source
        || own != like_source::library(form)
        || form.layout.files.config["model_type"] == "vit_mae"
}

fn describe_input(subject: Subject<'_>) -> String {
    let view = subject.view;
    let [mean, std] = view.mean_and_std();
    let pixels = view.pixels;
    let side = view.framing.resized_side(pixels);
    let sides = if view.framing.is_squeezed {
        "both sides"
    } else {
        "the shorter side"
    };

    let input = match subject.export.preprocess {
        true => format!(
            "The graph takes RGB bytes [N, H, W, 3] of any size. It resizes {sides} to {side} pixels with an antialiased bilinear \
             filter, cuts out {pixels} × {pixels} pixels from the centre, and normalises them."
        ),
        false => format!(
            "The network expects RGB images between 0 and 1, minus the mean {mean:?}, divided by the standard deviation \
             {std:?}, at {pixels} × {pixels} pixels. m2t resizes {sides} to {side} pixels with an antialiased bilinear filter, as \
             Pillow does, and cuts out the centre. OpenCV's `INTER_LINEAR` does not antialias, and changes the results."
        ),
    };
    format!(
        "{input} In Python, `m2t.load_image(path{})` reads a file as m2t does.",
        image_options(view)
    )
}

/// Returns the arguments of `m2t.load_image` that differ from its defaults, each after a comma.
fn image_options(view: &ModelView) -> String {
    let ranges = view.value_ranges().by_key();
    let mut options: String = ranges.map(|(key, range)| format!(", {key}={range}")).collect();
    if view.images.background != [1.0; 3] {
        options += &format!(", background={:?}", view.images.background);
    }
    if !view.images.bands.is_empty() {
        options += &format!(", bands={}", view.images.bands);
    }
    options
}

/// The code is indented, because a class's name could end a fence.
fn of_classifier(subject: Subject<'_>, head: &Head, file: &str) -> String {
    let logits = match subject.format {
        ExportFormat::Onnx => "session.run([\"logits\"], {\"images\": read(path)})[0]",
        ExportFormat::Transformers => "model.model(torch.from_numpy(read(path))).logits",
        _ if matches!(subject.library(), Some(Library::Transformers { .. }))
            && subject.misfit().is_none() =>
        {
            "model(torch.from_numpy(read(path))).logits"
        }
        _ => "model(torch.from_numpy(read(path)))",
    };
    let code = format!(
        "classes = {}\n{}\n\n{}\n\n\
         def classify(path):\n    logits = {logits}\n    return classes[logits.argmax()]\n\n\
         if __name__ == \"__main__\":\n    import sys\n    for path in sys.argv[1:]:\n        print(path, classify(path))",
        json!(head.classes),
        load_classifier(subject, file),
        read_image(subject)
    );

    format!(
        "It ends with a linear classifier: {}. The softmax of its logits is the confidence. This script prints the class \
         of each file that it is given:\n\n    {}\n",
        head.expectation,
        code.replace('\n', "\n    ").replace("\n    \n", "\n\n")
    )
}

fn load_classifier(subject: Subject<'_>, file: &str) -> String {
    let in_timm = json!(format!("local-dir:{file}"));
    let file = json!(file);
    let weights = match subject.format {
        ExportFormat::Onnx => {
            return format!("import onnxruntime\nsession = onnxruntime.InferenceSession({file})");
        }
        ExportFormat::Timm => {
            return format!(
                "import timm, torch\nmodel = timm.create_model({in_timm}, pretrained=True).eval()"
            );
        }
        ExportFormat::Transformers => {
            return format!(
                "import torch, transformers\nmodel = transformers.pipeline(\"image-classification\", {file}, device=\"cpu\")"
            );
        }
        _ if subject.misfit().is_some() => {
            return format!("import m2t, torch\nmodel = m2t.load_classifier({file})");
        }
        ExportFormat::Safetensors => format!("safetensors.torch.load_file({file})"),
        ExportFormat::Pth => format!("torch.load({file}, weights_only=True)"),
    };

    let reader = if subject.format == ExportFormat::Safetensors {
        "safetensors.torch, "
    } else {
        ""
    };
    if let Some(library) = subject.library() {
        return format!(
            "import {reader}torch\nweights = {weights}\n{}",
            named::from_weights(subject, &library, "model")
        );
    }

    let (library, model) = subject.export.names().new_classifier(arch(subject));
    format!("import {reader}torch, {library}\nmodel = {model}.eval()\nmodel.load_state_dict({weights})")
}

fn load_encoder(subject: Subject<'_>, file: &str) -> String {
    let in_timm = json!(format!("local-dir:{file}"));
    let file = json!(file);
    let weights = match subject.format {
        ExportFormat::Onnx => {
            return format!("import onnxruntime\nsession = onnxruntime.InferenceSession({file})");
        }
        ExportFormat::Timm => {
            return format!(
                "import timm\nencoder = timm.create_model({in_timm}, pretrained=True).eval()\n\
                 preprocess = timm.data.create_transform(**timm.data.resolve_model_data_config(encoder))"
            );
        }
        ExportFormat::Transformers => {
            return format!(
                "from transformers import AutoImageProcessor, AutoModel\nencoder = AutoModel.from_pretrained({file})\n\
                 preprocess = AutoImageProcessor.from_pretrained({file})"
            );
        }
        ExportFormat::Safetensors => {
            format!("import safetensors.torch\nweights = safetensors.torch.load_file({file})")
        }
        ExportFormat::Pth => format!("import torch\nweights = torch.load({file}, weights_only=True)"),
    };

    let export = subject.export;
    match export.what {
        ExportScope::All => weights,
        _ if let Some(library) = subject.library() => format!(
            "{weights}\n\n{}",
            named::from_weights(subject, &library, "encoder")
        ),
        _ if arch(subject) == Arch::Backbone => {
            format!(
                "{weights}\n\n# Create `encoder` as the module that you saved.\nencoder.load_state_dict(weights, strict=True)"
            )
        }
        _ if export.projector => {
            format!("{weights}\n\nimport m2t\nencoder = m2t.load_encoder({file})  # the projector is its fc")
        }
        _ if subject.misfit().is_some() => {
            format!("{weights}\n\nimport m2t\nencoder = m2t.load_encoder({file})")
        }
        ExportScope::Encoder => format!(
            "{weights}\n\n{}",
            export.names().encoder_from_weights(arch(subject))
        ),
    }
}

fn arch(subject: Subject<'_>) -> Arch {
    subject.model.expect("a ViT has a library").arch
}

/// Returns the function `embed`, for the code of [`load_encoder`].
fn embed(subject: Subject<'_>, file: &str) -> String {
    let output = match subject.format {
        ExportFormat::Onnx => {
            return "def embed(path):\n    return session.run([\"features\"], {\"images\": read(path)})[0][0]"
                .to_owned();
        }
        _ if let Some(Library::Transformers { features, .. }) = subject.library() => features,
        ExportFormat::Transformers => ".pooler_output",
        ExportFormat::Timm => "",
        _ if let Some(module) = subject.module() => return embed_of_module(module, file),
        _ => "",
    };
    format!(
        "def embed(path):\n    import torch\n    return encoder.eval()(torch.from_numpy(read(path))){output}.detach().flatten().numpy()"
    )
}

/// The module's own output may be logits, a map or a pyramid.
fn embed_of_module(module: &Module, file: &str) -> String {
    match &module.readout {
        Some(readout) => format!(
            "def embed(path):\n    import m2t_backbone, torch\n    features = {}\n    \
             images = torch.from_numpy(read(path)).to(next(encoder.parameters()))\n    \
             return features(encoder.eval(), images)[0].detach().float().cpu().numpy()",
            readout.in_python()
        ),
        None => format!(
            "def embed(path):\n    import m2t  # The file's graph computes the features that you selected.\n    \
             return m2t.embed({}, [path])[0]",
            json!(file)
        ),
    }
}

/// Returns the function `read`, which makes the network's input of a file.
fn read_image(subject: Subject<'_>) -> String {
    let view = subject.view;
    let options = image_options(view);
    let (imports, open) = match options.is_empty() {
        true => (
            "import numpy\nfrom PIL import Image, ImageOps",
            "image = ImageOps.exif_transpose(Image.open(path)).convert(\"RGBA\")\n    \
             alpha = image.getchannel(\"A\").histogram()\n    \
             if alpha[255] == 0 or 4 * sum(alpha[1:255]) > sum(alpha):  # It may be a band, such as infrared.\n        \
             import m2t\n        image = m2t.load_image(path).convert(\"RGBA\")\n    \
             image = Image.alpha_composite(Image.new(\"RGBA\", image.size, \"white\"), image).convert(\"RGB\")"
                .to_owned(),
        ),
        false => ("import m2t, numpy\nfrom PIL import Image", format!("image = m2t.load_image(path{options})")),
    };
    if subject.export.preprocess {
        return format!("{imports}\n\ndef read(path):\n    {open}\n    return numpy.asarray(image)[None]");
    }

    let [mean, std] = view.mean_and_std();
    let pixels = view.pixels;
    let side = view.framing.resized_side(pixels);
    let size = match view.framing.is_squeezed {
        true => format!("{side}, {side}"),
        false => format!("(side * {side} // min(image.size) for side in image.size)"),
    };
    format!(
        "{imports}\n\ndef read(path):\n    {open}\n    width, height = {size}\n    \
         left, top = round((width - {pixels}) / 2), round((height - {pixels}) / 2)\n    \
         image = image.resize((width, height), Image.BILINEAR).crop((left, top, left + {pixels}, top + {pixels}))\n    \
         values = (numpy.asarray(image) / 255 - {mean:?}) / {std:?}\n    \
         return values.transpose(2, 0, 1)[None].astype(\"float32\")"
    )
}
