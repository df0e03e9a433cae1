//! Formats the mean, median and confidence interval of repeated runs as RocksDB does.

/// The throughput of each completed run of a benchmark.
#[derive(Default)]
pub(crate) struct Repeats {
    operation_rates: Vec<f64>,
    megabyte_rates: Vec<f64>,
}

impl Repeats {
    /// Records a run's operations per second and, if it counted bytes, its MB per second.
    pub(crate) fn add(&mut self, operation_rate: f64, megabyte_rate: Option<f64>) {
        self.operation_rates.push(operation_rate);
        self.megabyte_rates.extend(megabyte_rate);
    }

    fn has_bytes(&self) -> bool {
        self.megabyte_rates.len() == self.operation_rates.len()
    }

    /// Returns the running average line, or `None` before the second run.
    pub(crate) fn running_average_line(&self, name: &str) -> Option<String> {
        self.average_line(name, "AVG ")
    }

    fn average_line(&self, name: &str, label: &str) -> Option<String> {
        let run_count = self.operation_rates.len();
        if run_count < 2 {
            return None;
        }
        let (average, interval) = average_and_confidence(&self.operation_rates);
        let (average, interval) = (average as i64, interval as i64);
        let mut line =
            format!("{name} [{label}{run_count} runs] : {average} (± {interval}) ops/sec");
        if self.has_bytes() {
            let (average, interval) = average_and_confidence(&self.megabyte_rates);
            line += &format!("; {average:6.1} (± {interval:.1}) MB/sec");
        }
        Some(line)
    }

    /// Returns the line for `--confidence_interval_only`, or `None` before the second run.
    pub(crate) fn confidence_line(&self, name: &str) -> Option<String> {
        let run_count = self.operation_rates.len();
        if run_count < 2 {
            return None;
        }
        let (average, interval) = average_and_confidence(&self.operation_rates);
        let (average, interval) = (average as i64, interval as i64);
        let (low, high) = (average - interval, average + interval);
        let mut line = format!("{name} [CI95 {run_count} runs] : ({low}, {high}) ops/sec");
        if self.has_bytes() {
            let (average, interval) = average_and_confidence(&self.megabyte_rates);
            line += &format!("; ({:.1}, {:.1}) MB/sec", average - interval, average + interval);
        }
        Some(line)
    }

    /// Returns the final average and median lines, or `None` if there were fewer than 2 runs.
    pub(crate) fn summary(&self, name: &str) -> Option<String> {
        let average = self.average_line(name, "AVG    ")?;
        let run_count = self.operation_rates.len();
        let mut line = format!(
            "{average}\n{name} [MEDIAN {run_count} runs] : {} ops/sec",
            median(&self.operation_rates) as i64
        );
        if self.has_bytes() {
            line += &format!("; {:6.1} MB/sec", median(&self.megabyte_rates));
        }
        Some(line)
    }
}

/// Returns the mean and the half-width of its 95% confidence interval, assuming normally
/// distributed samples.
fn average_and_confidence(samples: &[f64]) -> (f64, f64) {
    let count = samples.len() as f64;
    let average = samples.iter().sum::<f64>() / count;
    let squares: f64 = samples.iter().map(|sample| (sample - average).powi(2)).sum();
    let deviation = (squares / (count - 1.0)).sqrt();
    (average, 1.959964 * deviation / count.sqrt())
}

fn median(samples: &[f64]) -> f64 {
    let mut sorted = samples.to_vec();
    sorted.sort_by(f64::total_cmp);
    let middle = sorted.len() / 2;
    if sorted.len() % 2 == 1 { sorted[middle] } else { (sorted[middle - 1] + sorted[middle]) / 2.0 }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_match_rocksdb() {
        // Results of 3 `fillseq` runs of RocksDB 7.8.3.
        let mut repeats = Repeats::default();
        repeats.add(199_084.3, Some(22.0));
        assert_eq!(repeats.running_average_line("fillseq"), None);
        repeats.add(222_123.4, Some(24.6));
        assert_eq!(
            repeats.running_average_line("fillseq").unwrap(),
            "fillseq [AVG 2 runs] : 210603 (± 22577) ops/sec;   23.3 (± 2.5) MB/sec"
        );
        repeats.add(218_842.0, Some(24.2));
        assert_eq!(
            repeats.summary("fillseq").unwrap(),
            "fillseq [AVG    3 runs] : 213349 (± 14102) ops/sec;   23.6 (± 1.6) MB/sec\n\
             fillseq [MEDIAN 3 runs] : 218842 ops/sec;   24.2 MB/sec"
        );
        assert_eq!(
            repeats.confidence_line("fillseq").unwrap(),
            "fillseq [CI95 3 runs] : (199247, 227451) ops/sec; (22.0, 25.2) MB/sec"
        );
        let mut without_bytes = Repeats::default();
        without_bytes.add(10.0, None);
        without_bytes.add(20.0, None);
        assert_eq!(
            without_bytes.running_average_line("x").unwrap(),
            "x [AVG 2 runs] : 15 (± 9) ops/sec"
        );
    }
}
