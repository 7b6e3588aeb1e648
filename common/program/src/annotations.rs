//! The options with which the user says what the masks or boxes of a data set are. Every command that takes data has them.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser};
use m2t_common::recipe::AnnotationOptions;
use serde_json::json;

const HEADING: &str = "Annotation options";

#[derive(clap::Args, Clone, Debug, Default, PartialEq)]
pub struct AnnotationArgs {
    /// Masks, or files of COCO, YOLO or Pascal VOC: a folder, an archive, a file, or a pattern such as 'parts/*.png'. They never
    /// count as images. May be given several times [default: found by their names]
    #[arg(long, value_name = "PATH", value_parser = PathBufValueParser::new().try_map(absolute), help_heading = HEADING)]
    pub annotations: Vec<PathBuf>,
    /// Leave the pixels of this class out of the mIoU, such as 11 for CamVid's void. May be given several times
    #[arg(long, value_name = "NAME", help_heading = HEADING)]
    pub ignore_class: Vec<String>,
    /// The values of the masks number objects, not classes; measure object against background
    #[arg(long, help_heading = HEADING)]
    pub instance_masks: bool,
    /// An image whose annotation has no object is unlabelled, not background
    #[arg(long, help_heading = HEADING)]
    pub skip_empty: bool,
}

impl AnnotationArgs {
    pub fn options(&self) -> AnnotationOptions {
        AnnotationOptions {
            paths: self.annotations.clone(),
            ignore_classes: self.ignore_class.clone(),
            instance_masks: self.instance_masks,
            skip_empty: self.skip_empty,
        }
    }

    /// Returns the options that parse to these, each with its values. That of a flag is `None`.
    pub fn rows(&self) -> [(&'static str, Vec<Option<OsString>>); 4] {
        let paths = self.annotations.iter().map(|path| Some(path.into()));
        let classes = self.ignore_class.iter().map(|name| Some(name.into()));
        [
            ("--annotations", paths.collect()),
            ("--ignore-class", classes.collect()),
            ("--instance-masks", vec![None; self.instance_masks.into()]),
            ("--skip-empty", vec![None; self.skip_empty.into()]),
        ]
    }

    /// Returns the recipe keys of the given options, as values of `--set`. A path within `data` becomes relative, so that it
    /// also fits another machine's copy of the data.
    pub fn sets(&self, data: &Path) -> Vec<String> {
        let paths = self.annotations.iter();
        let paths = paths.map(|path| path.strip_prefix(data).unwrap_or(path).to_string_lossy());
        let keys = [
            ("annotations", json!(Vec::from_iter(paths))),
            ("ignore_classes", json!(self.ignore_class)),
            ("instance_masks", json!(self.instance_masks)),
            ("skip_empty", json!(self.skip_empty)),
        ];

        let given = keys
            .into_iter()
            .filter(|(_, value)| *value != json!([]) && *value != false);
        given.map(|(key, value)| format!("run.{key}={value}")).collect()
    }
}

fn absolute(path: PathBuf) -> io::Result<PathBuf> {
    match path.to_str() {
        Some(text) if text.contains("://") => Ok(path),
        Some(_) => std::path::absolute(path),
        None => Err(io::Error::other("the path is not UTF-8; rename it")),
    }
}
