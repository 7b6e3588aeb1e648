//! Where the trainer finds libtorch, and the name of its build, which a daemon needs at each start.
//!
//! The trainer must load libtorch to tell the name. So a file keeps the last few answers, with the libraries that gave them.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use m2t_common::protocol::libtorch;

use crate::call::{Trainer, TrainerError};

/// `worker/torch/cpp/libraries.cpp` answers it.
const LIBRARIES: &str = "__libraries";
/// Has one answer per line, the newest first.
const FILE: &str = "libtorch.json";
/// Several installations may share a cache, and so may daemons that preload different libraries.
const N_KEPT: usize = 16;

/// What the launcher of a package, `deploy/release/m2t-trainer.sh`, finds.
pub enum TorchSearch {
    /// The trainer is not from a package, and uses the libtorch that it was built with.
    BuiltIn,
    /// The folder `torch`.
    Found(PathBuf),
    /// The launcher's message, which ends with the remedy.
    Missing(String),
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Answer {
    libraries: String,
    build: String,
}

impl Trainer {
    pub fn search_torch(&self) -> Result<TorchSearch, TrainerError> {
        if !self
            .program
            .with_file_name("../libexec/m2t/m2t-trainer")
            .is_file()
        {
            return Ok(TorchSearch::BuiltIn);
        }

        match self.text(&mut self.command(["__torch"])) {
            Ok(folder) => Ok(TorchSearch::Found(folder.into())),
            Err(TrainerError::Failed(reason)) => Ok(TorchSearch::Missing(reason)),
            Err(error) => Err(error),
        }
    }

    /// Returns the name of the build of its libtorch. A `cache` folder that cannot be used only costs time.
    pub fn libtorch_build(&self, cache: Option<&Path>) -> Result<String, TrainerError> {
        let Some((cache, libraries)) = cache.and_then(|cache| Some((cache, self.libraries()?))) else {
            return self.ask_for_build();
        };

        let file = cache.join(FILE);
        let mut answers = read_answers(&file);
        if let Some(kept) = answers.iter().find(|kept| kept.libraries == libraries) {
            return Ok(kept.build.clone());
        }

        let build = self.ask_for_build()?;
        answers.truncate(N_KEPT - 1);
        let answer = Answer {
            libraries,
            build: build.clone(),
        };
        answers.insert(0, answer);
        let _ = fs::create_dir_all(cache).and_then(|()| write_answers(&file, &answers));
        Ok(build)
    }

    fn libraries(&self) -> Option<String> {
        let listed = self.text(&mut self.command([LIBRARIES])).ok();
        listed.filter(|listed| listed.contains("libtorch_cpu.so"))
    }

    fn ask_for_build(&self) -> Result<String, TrainerError> {
        let said = self.text(&mut self.command([libtorch::COMMAND]))?;
        Ok(said.lines().last().unwrap_or_default().to_owned())
    }
}

/// Passes over damaged lines.
fn read_answers(file: &Path) -> Vec<Answer> {
    let text = fs::read_to_string(file).unwrap_or_default();
    text.lines()
        .filter_map(|line| serde_json::from_str(line).ok())
        .collect()
}

fn write_answers(file: &Path, answers: &[Answer]) -> io::Result<()> {
    let mut text = String::new();
    for answer in answers {
        text += &serde_json::to_string(answer)?;
        text.push('\n');
    }
    m2t_system::replace_file(file, |file| file.write_all(text.as_bytes()))
}
