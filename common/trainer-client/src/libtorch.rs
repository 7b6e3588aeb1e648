//! The name of the trainer's build of libtorch, which a daemon needs at each start.
//!
//! The trainer must load libtorch to tell it. So a file keeps the last answer, with the libraries that gave it.

use std::fs;
use std::io::Write;
use std::path::Path;

use m2t_common::protocol::libtorch;

use crate::call::{Trainer, TrainerError};

/// `worker/torch/cpp/libraries.cpp` answers it.
const LIBRARIES: &str = "__libraries";
const FILE: &str = "libtorch.json";

#[derive(serde::Serialize, serde::Deserialize)]
struct Answer {
    libraries: String,
    build: String,
}

impl Trainer {
    /// Returns the name of the build of its libtorch. A `cache` folder that cannot be used only costs time.
    pub fn libtorch_build(&self, cache: Option<&Path>) -> Result<String, TrainerError> {
        let Some((cache, libraries)) = cache.and_then(|cache| Some((cache, self.libraries()?))) else {
            return self.ask_for_build();
        };

        let file = cache.join(FILE);
        let kept = serde_json::from_slice::<Answer>(&fs::read(&file).unwrap_or_default());
        if let Ok(kept) = kept
            && kept.libraries == libraries
        {
            return Ok(kept.build);
        }

        let build = self.ask_for_build()?;
        let answer = Answer { libraries, build };
        let _ = fs::create_dir_all(cache).and_then(|()| {
            m2t_system::replace_file(&file, |file| file.write_all(&serde_json::to_vec(&answer)?))
        });
        Ok(answer.build)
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
