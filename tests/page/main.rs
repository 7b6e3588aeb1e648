//! The coordinator's page in Chromium, on runs of real processes with fake trainers.
//!
//! Without Chromium (see [`chromium`]) the tests are skipped.

mod first_screen;

use m2t_common::Step;
use m2t_common::protocol::status::PhaseName;
use rustix::process::{Pid, Signal, kill_process};
use testbed::{Browser, Cluster, ClusterSettings, S3, StoreFault, chromium};

const DESK: (u32, u32) = (1280, 900);
const PHONE: (u32, u32) = (390, 844);

fn held_at(step: u64) -> Cluster {
    held(step, Cluster::new(settings()))
}

fn settings() -> ClusterSettings {
    ClusterSettings {
        min_devices: Some(2),
        ..ClusterSettings::fake()
    }
}

fn held(step: u64, mut cluster: Cluster) -> Cluster {
    cluster.control.hold(step);
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:2");
    cluster.start_daemon("b", "cpu:2");
    cluster.wait_for("the last step before the wait", |status| {
        status
            .progress
            .as_ref()
            .is_some_and(|progress| progress.step == Step(step))
    });
    cluster
}

#[test]
fn a_lost_trainer_is_seen_and_orders_are_carried_out() {
    let Some(program) = chromium() else { return };
    // A held step times out after ten seconds, which the browser may need to start on a busy machine.
    let mut browser = Browser::start(&program, DESK);
    let mut cluster = held_at(13);
    browser.open(&cluster.page_of_operator());
    browser.wait_for("#phase", |text| text == "training");
    browser.wait_for("#advance", |text| text.starts_with("13 of 60 steps"));
    browser.wait_for("#connection", |text| text == "live");
    browser.wait_for("#fleet-summary", |text| {
        text == "2 machines, 4 of 4 devices host the 4 ranks"
    });
    let title = browser.evaluate("document.title");
    assert_eq!(title, "21 % training · output");

    let lost = cluster.control.pid("b:1").unwrap();
    kill_process(Pid::from_raw(lost).unwrap(), Signal::KILL).unwrap();
    let row = browser.wait_for("#regroups tbody", |text| text.contains("1 → 2"));
    assert!(row.contains("trainer of device b:1 failed"), "{row}");

    browser.wait_for("#phase", |text| text == "training");
    browser.click("#order-pause");
    browser.wait_for("#answer", |text| text.starts_with("pausing: "));
    browser.wait_for("#phase", |text| text == "paused");
    assert_eq!(cluster.status().unwrap().phase, PhaseName::Paused);
    browser.click("#order-resume");
    browser.wait_for("#answer", |text| text.starts_with("resumed: "));
    browser.wait_for("#phase", |text| text == "training");

    browser.click("#order-stop");
    browser.wait_for("#confirm-text", |text| text.starts_with("Stop the run?"));
    browser.click("#confirm-no");
    browser.click("#order-stop");
    browser.wait_for("#confirm-yes", |text| text == "Stop");
    browser.click("#confirm-yes");
    browser.wait_for("#connection", |text| text == "the run has ended");
    browser.wait_for("#phase", |text| text == "stopped");
    cluster.expect_exit(4);
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn a_machine_that_is_set_aside_is_red_and_can_be_readmitted() {
    const READMIT: &str = ".machine.bad .orders button:last-child";
    let Some(program) = chromium() else { return };
    let mut settings = settings();
    settings.experiment += "restarts = 0\n";
    let cluster = held(13, Cluster::new(settings));
    let mut browser = Browser::start(&program, DESK);
    browser.open(&cluster.page_of_operator());
    browser.wait_for(".machine.good .state", |text| text.starts_with("training"));

    let lost = cluster.control.pid("b:1").unwrap();
    kill_process(Pid::from_raw(lost).unwrap(), Signal::KILL).unwrap();
    browser.wait_for(".machine.bad .state", |text| text.starts_with("excluded"));
    let shown = "document.querySelectorAll('.machine .orders button:last-child:not([hidden])').length";
    assert_eq!(browser.evaluate(shown), 1, "only that machine can be readmitted");
    browser.click(".machine.bad summary");
    browser.wait_for(READMIT, |text| text == "Readmit this machine");
    browser.click(READMIT);
    browser.wait_for("#fleet", |text| !text.contains("excluded"));
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn a_coordinator_that_is_gone_is_told_of_and_one_that_comes_back_is_found() {
    let Some(program) = chromium() else { return };
    let mut cluster = held_at(13);
    let mut browser = Browser::start(&program, PHONE);
    browser.open(&cluster.page_of_operator());
    browser.wait_for("#phase", |text| text == "training");
    cluster.coordinator().kill();
    browser.wait_for("#gone", |text| {
        text.starts_with("The coordinator has not answered since")
    });
    let title = browser.evaluate("document.title");
    assert_eq!(title, "no coordinator · output");

    cluster.start_coordinator();
    browser.wait_for("#connection", |text| text == "live");
    assert_eq!(browser.text("#gone"), "");
    browser.wait_for("#phase", |text| text == "training");
    browser.click("#order-pause");
    browser.wait_for("#answer", |text| text.starts_with("pausing: "));
    browser.wait_for("#phase", |text| text == "paused");
    let wide =
        browser.evaluate("document.documentElement.scrollWidth - document.documentElement.clientWidth");
    assert_eq!(wide, 0);
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn without_a_stream_the_page_asks_again_and_again_until_it_has_one() {
    let Some(program) = chromium() else { return };
    let mut cluster = held_at(13);
    let mut browser = Browser::start(&program, DESK);
    browser.block(&["*/api/stream"]);
    browser.open(&cluster.page_of_operator());
    browser.wait_for("#connection", |text| text == "asking again and again");
    browser.wait_for("#advance", |text| text.starts_with("13 of 60 steps"));
    cluster.control.hold(14);
    browser.wait_for("#advance", |text| text.starts_with("14 of 60 steps"));
    browser.block(&[]);
    browser.wait_for("#connection", |text| text == "live");
    cluster.control.release();
    browser.wait_for("#phase", |text| text == "finished");
    browser.wait_for("#connection", |text| text == "the run has ended");
    cluster.expect_exit(0);
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn beyond_loopback_the_page_is_served_in_tls_and_does_the_same() {
    let Some(program) = chromium() else { return };
    let mut cluster = Cluster::new(settings());
    cluster.serve_page_at("0.0.0.0:0");
    let cluster = held(13, cluster);
    let page = cluster.page();
    let (scheme, port) = page.trim_end_matches('/').rsplit_once(':').unwrap();
    assert!(scheme.starts_with("https://"), "{page}");
    let token = std::fs::read_to_string(cluster.token_file("operator")).unwrap();
    let page = format!("https://127.0.0.1:{port}/#token={}", token.trim());
    // The coordinator's own authority signed the certificate, and no browser knows it.
    let refusal = Browser::start(&program, DESK).refusal(&page);
    assert_eq!(refusal.as_deref(), Some("net::ERR_CERT_AUTHORITY_INVALID"));
    let mut browser = Browser::start(&program, DESK);
    browser.take_any_certificate();
    browser.open(&page);
    browser.wait_for("#phase", |text| text == "training");
    browser.wait_for("#connection", |text| text == "live");
    browser.click("#order-pause");
    browser.wait_for("#phase", |text| text == "paused");
    assert_eq!(cluster.status().unwrap().phase, PhaseName::Paused);
}

#[test]
fn whoever_logs_in_as_a_viewer_sees_all_and_steers_nothing() {
    let Some(program) = chromium() else { return };
    let cluster = held_at(13);
    let token = |role: &str| std::fs::read_to_string(cluster.token_file(role)).unwrap();
    let (viewer, operator) = (token("viewer"), token("operator"));
    let mut browser = Browser::start(&program, PHONE);
    browser.open(&cluster.page());
    browser.wait_for("#login-title", |text| text == "Log in");
    assert_eq!(
        browser.text("#phase"),
        "…",
        "the page must be empty before the login"
    );
    // A truncated token is refused, and the message does not repeat it.
    browser.type_into("#login-token", &viewer.trim()[..60]);
    browser.click("#login-yes");
    let said = browser.wait_for("#login-answer", |text| !text.is_empty());
    assert!(
        said.contains("copy the whole token") && !said.contains(&viewer[40..60]),
        "{said}"
    );
    browser.type_into("#login-token", &viewer);
    browser.click("#login-yes");
    browser.wait_for("#phase", |text| text == "training");
    browser.wait_for("#role", |text| text == "logged in as viewer");
    assert_eq!(browser.text("#order-pause"), "", "a viewer must have no buttons");

    browser.click("#logout");
    browser.wait_for("#login-title", |text| text == "Log in");
    browser.type_into("#login-token", &operator);
    browser.click("#login-yes");
    browser.wait_for("#role", |text| text == "logged in as operator");
    browser.click("#order-pause");
    browser.wait_for("#answer", |text| text.starts_with("pausing: "));
    browser.wait_for("#phase", |text| text == "paused");
    // The page removes a token from the address.
    browser.open("about:blank");
    browser.open(&cluster.page_of_operator());
    browser.wait_for("#phase", |text| text == "paused");
    let hash = browser.evaluate("location.hash + document.cookie");
    assert_eq!(hash, "", "scripts must not see the token or the session");
    assert_eq!(browser.complaints(), Vec::<String>::new());
    cluster.control.release();
}

#[test]
fn a_report_draws_its_runs_and_saves_plots_as_svg_and_png() {
    let Some(program) = chromium() else { return };
    let mut cluster = held_at(13);
    cluster.control.fault("b:1", 20, testbed::fake::Fault::Die);
    cluster.control.release();
    cluster.expect_exit(0);
    std::fs::create_dir(cluster.path("<other>")).expect("a new folder");
    std::fs::copy(
        cluster.path("output/metrics.jsonl"),
        cluster.path("<other>/metrics.jsonl"),
    )
    .expect("a copy");
    let mut m2t = cluster.program("m2t");
    m2t.current_dir(cluster.path(""))
        .args(["report", "output", "<other>"]);
    testbed::Process::start("m2t report", &mut m2t).expect_exit(0);

    let mut browser = Browser::start(&program, DESK);
    browser.open(&format!("file://{}", cluster.path("report.html").display()));
    browser.wait_for(".charts", |text| text.contains("<other> "));
    let text = browser.text("body");
    for expected in [
        "2 runs",
        "60 of 60 steps",
        "Regroups of output",
        "a trainer failed",
        "events.jsonl is missing",
    ] {
        assert!(text.contains(expected), "{expected} is not in {text}");
    }
    assert_eq!(
        browser.evaluate("document.querySelectorAll('polyline').length"),
        2 * 7
    );
    // The other run has no recipe, and so neither epochs nor times.
    assert_eq!(browser.text("#axes"), "Steps");
    for (button, content) in ["image/svg+xml", "image/png"].iter().enumerate() {
        let saved = browser.evaluate(&format!(
            "new Promise((done) => {{ HTMLAnchorElement.prototype.click = function () {{ done(this.href); }}; \
             document.querySelectorAll('.save button')[{button}].click(); }})"
        ));
        let saved = saved.to_string();
        assert!(saved.contains(content) && saved.len() > 5000, "{saved}");
    }

    let mut m2t = cluster.program("m2t");
    m2t.current_dir(cluster.path(""))
        .args(["report", "output", "--to", "alone.html"]);
    testbed::Process::start("m2t report", &mut m2t).expect_exit(0);
    browser.open(&format!("file://{}", cluster.path("alone.html").display()));
    browser.wait_for("#axes", |text| text.contains("Epochs"));
    browser.click("#axes [value=epochs]");
    let label = browser.evaluate("document.querySelector('.charts svg').getAttribute('aria-label')");
    assert!(label.to_string().contains("Loss from epoch"), "{label}");
    assert_eq!(browser.complaints(), [""; 0]);
}

#[test]
fn a_logarithmic_axis_has_round_ticks() {
    let Some(program) = chromium() else { return };
    let folder = tempfile::tempdir().expect("a temporary folder");
    let mut browser = Browser::start(&program, DESK);
    for (low, high, expected) in [
        (0.25, 10.0, "0.5 1 2 5 10"),
        (2.5, 9.0, "4 6 8"),
        (0.03, 500.0, "0.1 1 10 100"),
    ] {
        let line = |step, norm| {
            format!(r#"{{"step":{step},"loss":1,"gradient_norm":{norm},"generation":1}}"#) + "\n"
        };
        std::fs::write(folder.path().join("metrics.jsonl"), line(1, low) + &line(2, high))
            .expect("a new file");
        let mut m2t = std::process::Command::new(testbed::Binaries::get().path("m2t"));
        m2t.current_dir(&folder).args(["report", "."]);
        testbed::Process::start("m2t report", &mut m2t).expect_exit(0);
        browser.open(&format!("file://{}/report.html", folder.path().display()));
        browser.wait_for("body", |text| text.contains(&format!("(logarithmic)\n{high}")));
        let labels = "document.querySelectorAll('[aria-label^=Gradient] [text-anchor=end]')";
        let ticks = browser.evaluate(&format!(
            "[...{labels}].map((label) => label.textContent).join(' ')"
        ));
        assert_eq!(ticks, expected);
    }
}

#[test]
fn a_slow_device_is_named_and_its_times_are_shown() {
    let Some(program) = chromium() else { return };
    let cluster = Cluster::new(ClusterSettings::fake());
    cluster.control.pace(std::time::Duration::from_millis(10));
    cluster
        .control
        .pace_of("b:1", std::time::Duration::from_millis(20));
    let cluster = held(40, cluster);
    let mut browser = Browser::start(&program, DESK);
    browser.open(&cluster.page_of_operator());
    browser.wait_for("#fleet-summary", |text| {
        text.ends_with("ranks; device b:1 holds the group back: it needs 2.0 times as long as the others")
    });
    browser.click(".machine summary");
    browser.wait_for(".machine table", |text| {
        text.contains("Peers") && text.matches(" ms").count() == 6
    });
    assert_eq!(browser.complaints(), Vec::<String>::new());
}

#[test]
fn a_mirror_is_shown_with_its_step_its_lag_and_its_problem() {
    let Some(program) = chromium() else { return };
    let Some(s3) = S3::start() else { return };
    let mut cluster = Cluster::new(settings());
    cluster.coordinator_options = vec!["--mirror".to_owned(), s3.url("run")];
    cluster.coordinator_variables = s3.environment();
    let cluster = held(13, cluster);
    let mut browser = Browser::start(&program, DESK);
    browser.open(&cluster.page_of_operator());
    let has = |text: &str, words: &str| {
        text.split_whitespace()
            .collect::<String>()
            .contains(&words.replace(' ', ""))
    };
    browser.wait_for("#numbers", |text| has(text, "Mirror step 8 up to date"));
    s3.proxy.fail(StoreFault::Denied);
    cluster.control.hold(21);
    browser.wait_for("#numbers", |text| {
        has(text, "Mirror step 8 failing; 12 steps and")
    });
    browser.wait_for("#verdicts", |text| {
        text.contains("falls behind") && text.contains("AccessDenied")
    });
    assert_eq!(browser.complaints(), Vec::<String>::new());
}
