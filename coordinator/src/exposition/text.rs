//! Writer for Prometheus' text format 0.0.4: metric families with help and type, samples with escaped labels.

#[derive(Debug, Default)]
pub(super) struct MetricsText {
    pub(super) out: String,
    /// Name of the family that samples are added to.
    family: &'static str,
}

pub(super) struct Histogram<'a> {
    /// Upper bounds of all buckets except the last, which has none.
    pub(super) bounds: &'a [f64],
    /// Observations in each bucket, not cumulative.
    pub(super) counts: &'a [u64],
    pub(super) sum: f64,
}

impl MetricsText {
    /// Writes a gauge without labels, unless its value is unknown.
    pub(super) fn gauge(&mut self, name: &'static str, help: &str, value: impl Into<Option<f64>>) {
        if let Some(value) = value.into() {
            self.gauges(name, help).sample(&[], value);
        }
    }

    /// Starts a family of gauges, whose samples follow.
    pub(super) fn gauges(&mut self, name: &'static str, help: &str) -> &mut Self {
        self.family(name, help, "gauge")
    }

    /// Writes a number that only rises. Its name must end with `_total`.
    pub(super) fn counter(&mut self, name: &'static str, help: &str, n: u64) {
        self.family(name, help, "counter").sample(&[], n as f64);
    }

    pub(super) fn histogram(&mut self, name: &'static str, help: &str, of: &Histogram<'_>) {
        self.family(name, help, "histogram");

        let mut n = 0;
        let upper = of.bounds.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
        for (bound, count) in upper.zip(of.counts) {
            n += count;
            self.out += &format!("{name}_bucket{{le=\"{bound}\"}} {n}\n");
        }
        self.out += &format!("{name}_sum {}\n{name}_count {n}\n", of.sum);
    }

    pub(super) fn sample(&mut self, labels: &[(&str, &str)], value: f64) {
        self.out += self.family;
        if !labels.is_empty() {
            let label = |&(name, value)| format!("{name}=\"{}\"", escaped(value).replace('"', "\\\""));
            self.out += &format!("{{{}}}", labels.iter().map(label).collect::<Vec<_>>().join(","));
        }

        match value {
            f64::INFINITY => self.out += " +Inf\n",
            f64::NEG_INFINITY => self.out += " -Inf\n",
            _ => self.out += &format!(" {value}\n"),
        }
    }

    fn family(&mut self, name: &'static str, help: &str, kind: &str) -> &mut Self {
        self.out += &format!("# HELP {name} {}\n# TYPE {name} {kind}\n", escaped(help));
        self.family = name;
        self
    }
}

fn escaped(text: &str) -> String {
    text.replace('\\', "\\\\").replace('\n', "\\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_are_written_as_the_format_says() {
        let mut text = MetricsText::default();
        text.gauge("a_ratio", "A share.\nOf what.", 0.25);
        text.gauges("b", "B.")
            .sample(&[("x", "a\"b\\c\nd"), ("y", "é")], f64::NAN);
        text.counter("c_total", "C.", 3_000_000_000);
        let of = Histogram {
            bounds: &[0.5, 1.0],
            counts: &[2, 0, 1],
            sum: 7.5,
        };
        text.histogram("d_seconds", "D.", &of);
        let expected = "\
# HELP a_ratio A share.\\nOf what.
# TYPE a_ratio gauge
a_ratio 0.25
# HELP b B.
# TYPE b gauge
b{x=\"a\\\"b\\\\c\\nd\",y=\"é\"} NaN
# HELP c_total C.
# TYPE c_total counter
c_total 3000000000
# HELP d_seconds D.
# TYPE d_seconds histogram
d_seconds_bucket{le=\"0.5\"} 2
d_seconds_bucket{le=\"1\"} 2
d_seconds_bucket{le=\"+Inf\"} 3
d_seconds_sum 7.5
d_seconds_count 3
";
        assert_eq!(text.out, expected);
    }
}
