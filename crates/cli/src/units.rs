//! Quantities with units.

use std::{fmt, str::FromStr, time::Duration};

use serde::{Deserialize, Deserializer, de};

use crate::error::{Error, Result};

/// A number of bytes. As text it may have a unit, and then a fraction, too: Ki, Mi, Gi, Ti or KiB,
/// MiB, GiB, TiB (powers of 1024), or k, M, G, T or kB, MB, GB, TB (powers of 1000).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ByteSize(pub u64);

/// Exact, with the largest unit that divides it: 1 GiB, 1500 bytes.
impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let units = [("TiB", 40), ("GiB", 30), ("MiB", 20), ("KiB", 10)];
        let divides = |(_, power): &(&str, u32)| self.0 > 0 && self.0.trailing_zeros() >= *power;
        match units.into_iter().find(divides) {
            Some((unit, power)) => write!(f, "{} {unit}", self.0 >> power),
            None => write!(f, "{} bytes", self.0),
        }
    }
}

impl FromStr for ByteSize {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        const UNITS: [(&str, u64); 9] = [
            ("", 1),
            ("k", 1_000),
            ("M", 1_000_000),
            ("G", 1_000_000_000),
            ("T", 1_000_000_000_000),
            ("Ki", 1 << 10),
            ("Mi", 1 << 20),
            ("Gi", 1 << 30),
            ("Ti", 1 << 40),
        ];
        let text = text.trim();
        let digits = text.trim_end_matches(|c: char| c.is_ascii_alphabetic());
        let unit = &text[digits.len()..];
        let unit = unit.strip_suffix('B').unwrap_or(unit);
        let unit = if unit == "K" { "k" } else { unit };
        let factor = UNITS.iter().find(|(name, _)| *name == unit).map(|(_, factor)| *factor);
        let size = factor.and_then(|factor| bytes(digits.trim_end(), factor));
        size.map(Self).ok_or_else(|| {
            Error::Invalid(format!(
                "\"{text}\" is not a number of bytes; give one such as 536870912, 512Mi or 1.5GiB"
            ))
        })
    }
}

/// Multiplies a number by its unit. It may have a fraction if it has a unit.
fn bytes(number: &str, factor: u64) -> Option<u64> {
    let (whole, fraction) = match number.split_once('.') {
        Some((whole, fraction)) if factor > 1 => (whole, fraction),
        Some(_) => return None,
        None => (number, "0"),
    };
    let parse = |digits: &str| {
        let plain = digits.bytes().all(|byte| byte.is_ascii_digit());
        digits.parse::<u64>().ok().filter(|_| plain)
    };
    // Nine digits are finer than a byte of any memory limit needs.
    let fraction = fraction.get(..9).unwrap_or(fraction);
    let scale = 10_u128.pow(u32::try_from(fraction.len()).ok()?);
    let part = u128::from(parse(fraction)?) * u128::from(factor) / scale;
    parse(whole)?.checked_mul(factor)?.checked_add(u64::try_from(part).ok()?)
}

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "a number of bytes, such as 536870912 or \"512Mi\"")]
        enum Form {
            Number(u64),
            Text(String),
        }
        match Form::deserialize(deserializer)? {
            Form::Number(bytes) => Ok(Self(bytes)),
            Form::Text(text) => text.parse().map_err(de::Error::custom),
        }
    }
}

/// A time with its unit, such as `90m`, `24h` or `7days`. Only 0 needs no unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimeSpan(pub Duration);

impl FromStr for TimeSpan {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        humantime::parse_duration(text.trim()).map(Self).map_err(|error| {
            Error::Invalid(format!(
                "\"{text}\" is not a time: {error}; give one such as 90m, 24h or 7days"
            ))
        })
    }
}

impl<'de> Deserialize<'de> for TimeSpan {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        #[serde(untagged, expecting = "a time, such as \"24h\" or 0")]
        enum Form {
            Number(u64),
            Text(String),
        }
        let text = match Form::deserialize(deserializer)? {
            Form::Number(number) => number.to_string(),
            Form::Text(text) => text,
        };
        text.parse().map_err(de::Error::custom)
    }
}
