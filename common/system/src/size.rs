//! Sizes of files and disks as people write them.

/// Parses a size such as "1GiB" into bytes. The error says how to write one.
pub fn parse_size(text: &str) -> Result<u64, String> {
    let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
    let unit = match &text[digits.len()..] {
        "" | "B" => 1,
        "KiB" => 1 << 10,
        "MiB" => 1 << 20,
        "GiB" => 1 << 30,
        "TiB" => 1 << 40,
        _ => Err("a size is a whole number followed by B, KiB, MiB, GiB or TiB, such as 512MiB")?,
    };
    let number: Option<u64> = digits.trim_end().parse().ok();
    let size = number.and_then(|number| number.checked_mul(unit));
    size.ok_or_else(|| format!("{text} is not a size; write for example 512MiB"))
}
