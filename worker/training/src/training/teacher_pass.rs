//! Lets a frozen teacher see the images before the first step of a generation, and reports how far it is. All devices must call each
//! public function here.

use itertools::Itertools;
use m2t_common::protocol::machine::StopRequest;
use m2t_common::protocol::report::{DeviceEvent, TeacherPass};
use m2t_encoder::embedding::teacher::Mean;
use m2t_encoder::embedding::{Chunk, ChunkImages, Pass, PassError, PassObserver};
use m2t_encoder::state::running_statistics::add_as_integers;
use m2t_torch::collective::ReduceOp;

use super::group_exit::GroupExit;
use super::member::GroupMember;

struct PassReporter<'a> {
    member: &'a GroupMember<'a>,
    n_images: u64,
}

/// Returns the stop request that interrupted the pass, if any.
pub(super) fn fill_teachers_cache(member: &GroupMember<'_>) -> Result<StopRequest, GroupExit> {
    let teacher = member.teacher.filter(|_| !member.is_last());
    let Some((teacher, network)) = teacher.and_then(|teacher| Some((teacher, teacher.network()?))) else {
        return Ok(StopRequest::Continue);
    };

    let group = member.group();
    let config = member.context.config;
    let n_steps = member.context.plan.schedule.total_steps - member.step().0;
    let n_seen = n_steps.saturating_mul(config.recipe.global_batch());
    let wanted = teacher.wanted(n_seen);
    let missing = network.missing(&wanted, group)?;

    let filled = teach(member, missing.len(), |pass| network.fill_images(&missing, pass));
    let filled = filled.and_then(|tiles| {
        let n_images = missing.len() - tiles.iter().filter(|tile| tile.number == 0).count();
        log_computed(member, n_images, "images");

        if teacher.wants_tiles(tiles.len() as u64, n_seen) {
            teach(member, tiles.len(), |pass| network.fill_tiles(&tiles, pass))?;
            log_computed(member, tiles.len(), "tiles");
        }
        Ok(())
    });
    match filled {
        Err(PassError::Interrupted(stop_request)) => return Ok(stop_request),
        Err(PassError::Collective(error)) => return Err(error.into()),
        // The step that needs the image reports what is wrong with it.
        Err(PassError::Failed(_) | PassError::Useless(_)) | Ok(()) => {}
    }

    network.share(&wanted, config, group)?;
    Ok(StopRequest::Continue)
}

/// Gives all devices one mean of a teacher's features, because their copies of the images may differ. They keep the one
/// with which any of them has trained, or else take that of the device which can decode the most images.
pub(super) fn agree_on_mean(member: &GroupMember<'_>) -> Result<(), GroupExit> {
    let group = member.group();
    let Some(teacher) = member.teacher.filter(|_| group.size() > 1) else {
        return Ok(());
    };
    let load = |chunk: &Chunk| member.load_patiently(chunk);

    let any_has = group.combine(&[i64::from(teacher.has_mean())], ReduceOp::Max)?[0] > 0;
    let own = if any_has && !teacher.has_mean() {
        teacher.blank_mean()
    } else {
        teacher
            .mean(&load)
            .map_err(|error| member.without_inputs(error))?
    };

    let counts = group.gather(&[own.n_images])?.concat();
    let giver = counts.iter().position_min_by_key(|n| -**n).unwrap_or_default();
    let given = if giver == group.index() {
        own
    } else {
        teacher.blank_mean()
    };
    teacher.set_mean(Mean {
        features: add_as_integers(&given.features, group)?,
        n_images: counts[giver],
    });
    Ok(())
}

/// Makes a pass over so many images, unless there are none, and reports its progress.
fn teach<T: Default>(
    member: &GroupMember<'_>,
    n_images: usize,
    fill: impl FnOnce(Pass<'_>) -> Result<T, PassError>,
) -> Result<T, PassError> {
    if n_images == 0 {
        return Ok(T::default());
    }

    let observer = &PassReporter {
        member,
        n_images: n_images as u64,
    };
    observer.progress(0, 1);

    let group = member.group();
    let filled = fill(Pass { group, observer });
    if let Err(PassError::Failed(_) | PassError::Useless(_)) = filled {
        observer.progress(1, 1);
    }
    filled
}

fn log_computed(member: &GroupMember<'_>, n: usize, things: &str) {
    if n > 0 && member.group().index() == 0 {
        tracing::info!("the teacher has computed the features of {n} {things}");
    }
}

impl PassObserver for PassReporter<'_> {
    fn progress(&self, round: u64, of: u64) {
        if self.member.group().index() == 0 {
            let pass = TeacherPass {
                done: self.n_images * round / of,
                of: self.n_images,
            };
            self.member.context.send(DeviceEvent::Teaching(pass));
        }
    }

    fn stop_request(&self) -> StopRequest {
        self.member.context.membership.stop_request()
    }

    fn load(&self, chunk: &Chunk) -> anyhow::Result<ChunkImages> {
        self.member.load_patiently(chunk)
    }
}
