//! What an operator sees without scrolling, after a machine was lost and the coordinator was restarted.

use std::time::Duration;

use testbed::{Browser, Cluster, ClusterSettings, Fleet, FleetSettings, chromium};

use super::PHONE;

const LAPTOP: (u32, u32) = (1440, 900);

#[test]
fn a_lost_machine_of_128_devices_is_on_the_first_screen() {
    let Some(program) = chromium() else { return };
    let mut cluster = Cluster::new(ClusterSettings {
        world: 128,
        min_devices: None,
        experiment: "arch = \"resnet18\"\nbatch = 1024\nsteps = 60\nwarmup_epochs = 0\n[run]\nheartbeat_timeout = \"6s\"\n".to_owned(),
        ..ClusterSettings::fake()
    });
    cluster.start_coordinator();
    let settings = FleetSettings {
        n_machines: 16,
        n_devices: 8,
        n_samples: 10_240,
        step_duration: Duration::from_millis(5),
    };
    let fleet = Fleet::start(&cluster, settings);
    fleet.train_until(15);
    cluster.wait_for_step(15);

    fleet.kill(1);
    cluster.wait_for("the loss", |status| status.lost_machines.len() == 1);
    cluster.wait_for_devices(120);
    fleet.train_until(18);
    cluster.wait_for_step(18);
    cluster.coordinator().kill();
    cluster.start_coordinator();
    fleet.train_until(25);
    cluster.wait_for_step(25);

    let mut browser = Browser::start(&program, LAPTOP);
    for (size, visible) in [(LAPTOP, "#charts"), (PHONE, "#fleet")] {
        browser.resize(size);
        browser.open("about:blank");
        browser.open(&cluster.page_of_operator());
        browser.wait_for("#health .reply", |text| {
            text == "15 of 16 machines, at about 50 % speed"
        });
        browser.wait_for("#missing", |text| text.starts_with("node-001 was lost"));
        browser.wait_for("#learning .reply", |text| text.starts_with("Loss "));
        browser.wait_for("#charts", |text| text.contains("Loss"));
        browser.screenshot(&format!("128-devices-{}-pixels", size.0));

        for part in [".questions", ".machine.bad", visible] {
            let bottom = format!("document.querySelector('{part}').getBoundingClientRect().bottom + scrollY");
            let is_visible = browser.evaluate(&format!("{bottom} <= innerHeight"));
            assert_eq!(is_visible, true, "{part} at {size:?}");
        }
        assert_eq!(
            browser.evaluate("document.documentElement.scrollWidth <= innerWidth"),
            true
        );
    }

    browser.wait_for("#reason", |text| text.ends_with("times as fast."));
    browser.click("#order-elastic");
    browser.click("#confirm-yes");
    browser.wait_for("#fleet-summary", |text| {
        text.ends_with("120 of 120 devices share elastic batches")
    });
    browser.wait_for("#numbers", |text| text.contains("Goodput"));

    // By keyboard, because news of the regroup may move the card under a pointer.
    for control in [".machine.bad summary", ".machine.bad .orders button:first-child"] {
        browser.evaluate(&format!("document.querySelector('{control}').focus()"));
        browser.press("Enter");
    }
    browser.wait_for("#health .reply", |text| text.ends_with(" up"));
    assert_eq!(browser.complaints(), Vec::<String>::new());
}
