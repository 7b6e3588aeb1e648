//! Step reports that wait on this machine's disk for a coordinator, a file of JSON lines for each device.

use std::fs::{self, File};
use std::io::{self, BufRead, BufReader, Write};
use std::path::PathBuf;

use m2t_common::DeviceIndex;
use m2t_common::protocol::trainer::FromTrainer;

#[derive(Debug)]
pub(super) struct KeptSteps {
    /// Only this user can enter it.
    folder: PathBuf,
    has_failed: bool,
}

impl KeptSteps {
    pub(super) fn new(folder: PathBuf) -> Self {
        Self {
            folder,
            has_failed: false,
        }
    }

    fn file(&self, device: DeviceIndex) -> PathBuf {
        self.folder.join(format!("device-{device}.steps"))
    }

    pub(super) fn add(&mut self, device: DeviceIndex, report: &FromTrainer) {
        let mut line = serde_json::to_vec(report).expect("reports are plain data");
        line.push(b'\n');

        let opened = File::options().create(true).append(true).open(self.file(device));
        if let Err(error) = opened.and_then(|mut file| file.write_all(&line))
            && !std::mem::replace(&mut self.has_failed, true)
        {
            tracing::warn!(
                "cannot keep reports of steps in {}: {error}; metrics.jsonl will lack steps for which no coordinator ran",
                self.folder.display()
            );
        }
    }

    /// Returns the reports, oldest first. Leaves out lines that a full disk cut off.
    pub(super) fn read(&self, device: DeviceIndex) -> io::Result<impl Iterator<Item = FromTrainer> + use<>> {
        let file = File::open(self.file(device))?;
        let lines = BufReader::new(file).lines().map_while(Result::ok);
        Ok(lines.filter_map(|line| serde_json::from_str(&line).ok()))
    }

    pub(super) fn forget(&self, device: DeviceIndex) {
        // There is no file if none could be written.
        let _ = fs::remove_file(self.file(device));
    }
}

#[cfg(test)]
mod tests {
    use m2t_common::protocol::report::DeviceEvent;
    use m2t_common::{Generation, Step};

    use super::*;

    #[test]
    fn reports_come_back_in_order_without_the_one_that_was_cut_off() {
        let folder = tempfile::tempdir().unwrap();
        let mut kept = KeptSteps::new(folder.path().to_owned());
        let device = DeviceIndex(3);
        assert!(kept.read(device).is_err());
        let report = |step| FromTrainer {
            generation: Generation(2),
            event: DeviceEvent::Ready { step: Step(step) },
        };
        kept.add(device, &report(1));
        let file = kept.file(device);
        fs::write(&file, [fs::read(&file).unwrap(), b"{\"gener\n".to_vec()].concat()).unwrap();
        kept.add(device, &report(2));
        assert!(kept.read(device).unwrap().eq([report(1), report(2)]));
        kept.forget(device);
        assert!(kept.read(device).is_err());
    }
}
