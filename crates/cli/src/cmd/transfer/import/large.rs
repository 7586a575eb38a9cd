//! Compares and copies values that are read in [pages](super::pages).
//!
//! A first pass *surveys* a collection: its digest and its size. Larder's collection is compared
//! with that digest. If it differs, a second pass writes the elements to a temporary key, which
//! takes the collection's place only if both passes have read the same, and the source has seen no
//! write during either. Otherwise the key is read again, and in the end it is reported.
//!
//! A hash whose fields expire all the time never holds still. So its *fleeting* fields, which
//! expire within seconds, are copied but left out of the digests, and only the digests decide.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::{
    digest::Digest,
    kinds::Kind,
    pages::{Pages, Stop},
    read::SourceValue,
    report::Unfit,
    source::{Link, Trouble},
    transfer::{Cause, Transfer, is_same_ttl},
};
use crate::{
    client::{AnyValue, Element, ElementsType},
    cmd::transfer::{
        bulk_key::{BulkKey, Expiry, element_bytes, empty_size, fields_as_elements, grown},
        scan_parts::KeyPart,
    },
    state::{Longest, ValueLimit, ValueSize},
};

/// How often a value that changes is read before it is reported.
const ATTEMPTS: u32 = 3;
/// A field is fleeting if it expires this soon after the first attempt began. Later attempts add
/// several times the time that has passed, so that they end before any other field expires.
const FLEETING: Duration = Duration::from_secs(5);
/// The memory of the elements that are passed on at once.
const PART_BYTES: usize = 1024 * 1024;
/// The most fields whose TTLs one command reads.
const FIELDS: usize = 512;

/// What a pass has found.
struct Survey {
    digest: Digest,
    size: ValueSize,
    elements: u64,
    has_fleeting_fields: bool,
    expires: Option<Instant>,
    /// False if the source says that the key was written during the pass.
    is_steady: bool,
}

/// One attempt at a collection.
struct Attempt<'a> {
    primary: usize,
    key: &'a Bytes,
    kind: &'static Kind,
    elements: ElementsType,
    fleeting: Duration,
    /// The date by the source's clock, in milliseconds, before which fleeting fields expire.
    horizon_ms: Option<i64>,
}

impl Attempt<'_> {
    /// For each field, its TTL in the source as `HPTTL` replies it, and whether it is fleeting.
    async fn field_ttls(
        &mut self,
        link: &mut Link,
        fields: &[Element],
    ) -> Result<Vec<(i64, bool)>, Trouble> {
        let mut found = Vec::with_capacity(fields.len());
        for some in fields.chunks(FIELDS).filter(|_| self.elements == ElementsType::Hash) {
            let names = || some.iter().map(|field| &field.name[..]);
            let ttls = link.field_times("HPTTL", self.key, names()).await?.unwrap_or_default();
            let mut dates = Vec::new();
            if ttls.iter().any(|ttl| *ttl >= 0) {
                dates = link.field_times("HPEXPIRETIME", self.key, names()).await?.unwrap_or(dates);
            }
            found.extend((0..some.len()).map(|at| match (ttls.get(at), dates.get(at)) {
                (Some(&ttl @ 0..), Some(&date @ 0..)) => {
                    let horizon = date - ttl + self.fleeting.as_millis() as i64;
                    (ttl, date < *self.horizon_ms.get_or_insert(horizon))
                }
                // The field has just gone.
                (Some(-2), _) | (_, Some(-2)) => (-2, true),
                (ttl, _) => (ttl.copied().unwrap_or(-1), false),
            }));
        }
        found.resize(fields.len(), (-1, false));
        Ok(found)
    }
}

impl Transfer<'_> {
    /// Makes a large value in Larder as it is in the source, as far as the rules allow.
    pub(super) async fn reconcile_large(
        &mut self,
        primary: usize,
        (key, kind): (Bytes, &'static Kind),
        cause: Cause,
    ) -> Result<(), Trouble> {
        let begun = Instant::now();
        // The source reports each further change of a followed key.
        for _ in 0..if cause == Cause::Changed { 1 } else { ATTEMPTS } {
            let found = match kind.elements {
                None => self.string(primary, &key, kind).await.map(Some),
                Some(elements) => {
                    let fleeting = FLEETING + 4 * begun.elapsed();
                    let attempt =
                        Attempt { primary, key: &key, kind, elements, fleeting, horizon_ms: None };
                    let done = self.collection(attempt, cause).await;
                    self.target.abandon().await;
                    done.map(|()| None)
                }
            };
            let found = match found {
                Ok(None) => return Ok(()),
                Ok(Some(found)) => found,
                Err(Stop::Trouble(trouble)) => return Err(trouble),
                Err(Stop::Unfit(why)) => SourceValue::Unfit(why),
                Err(Stop::Changed) => {
                    let gone = self.primaries.missing(vec![key.clone()]).await?;
                    if gone.is_empty() {
                        continue;
                    }
                    SourceValue::Missing
                }
            };
            return self.reconcile_found(vec![(key, found)], primary, cause).await;
        }
        self.report.restless.add(&key);
        Ok(())
    }

    /// Reads a string: once if the source confirms that it has not changed, and otherwise twice.
    async fn string(
        &mut self,
        primary: usize,
        key: &Bytes,
        kind: &'static Kind,
    ) -> Result<SourceValue, Stop> {
        let (link, limit) = (&mut self.primaries.links[primary], self.rules.value_limit);
        let mut earlier = None;
        loop {
            let (mut pages, mut value) = (Pages::begin(link, key, kind).await?, Vec::new());
            while let Some(page) = pages.next(link).await? {
                page.iter().for_each(|bytes| value.extend_from_slice(&bytes.value));
                check(limit, Longest::value(value.len()))?;
            }
            let (end, hash) = (pages.end(link).await?, xxhash_rust::xxh3::xxh3_128(&value));
            match (end.was_written, earlier.replace(hash)) {
                (None, None) => {}
                (Some(true), _) => return Err(Stop::Changed),
                (None, Some(earlier)) if earlier != hash => return Err(Stop::Changed),
                _ => return Ok(SourceValue::Value(AnyValue::String(value.into()), end.expires)),
            }
        }
    }

    async fn collection(&mut self, mut attempt: Attempt<'_>, cause: Cause) -> Result<(), Stop> {
        let (key, rules) = (attempt.key, self.rules);
        let (survey, _) = self.pass(&mut attempt, None).await?;
        // A dry run needs only the size.
        if !survey.is_steady && self.forecast.is_none() {
            return Err(Stop::Changed);
        }
        if self.forecast.is_none() {
            let stored = self.compare(&mut attempt, &survey).await?;
            match stored {
                Some((version, true)) => self.note_equal(key, version, cause),
                Some(_) if !rules.replace || rules.is_comparison => self.report.kept.add(key),
                None if rules.is_comparison => self.report.missing.add(key),
                _ => {
                    self.copy(&mut attempt, &survey).await?;
                    if cause == Cause::Changed {
                        self.report.changed.add(key);
                    }
                }
            }
        }
        if cause == Cause::Listed {
            self.count_size(key, survey.size, survey.expires.is_some());
        }
        Ok(())
    }

    /// Reads the collection again and writes it, unless it is no longer as in the survey.
    async fn copy(&mut self, attempt: &mut Attempt<'_>, survey: &Survey) -> Result<(), Stop> {
        let (again, rest) = self.pass(attempt, Some(survey)).await?;
        if !again.is_steady || again.digest != survey.digest {
            return Err(Stop::Changed);
        }
        Ok(self.write_part(attempt, rest, &again, false).await?)
    }

    async fn write_part(
        &mut self,
        attempt: &Attempt<'_>,
        elements: Vec<Element>,
        survey: &Survey,
        continues: bool,
    ) -> Result<(), Trouble> {
        let value = AnyValue::Elements(attempt.elements, elements);
        let expiry = survey.expires.map_or(Expiry::Never, Expiry::At);
        let part = BulkKey { key: attempt.key.clone(), value, expiry };
        Ok(self.target.write_part(part, survey.size, continues).await?)
    }

    /// Reads all pages. With an `earlier` survey, it writes them, except for the last elements,
    /// which it returns.
    async fn pass(
        &mut self,
        attempt: &mut Attempt<'_>,
        earlier: Option<&Survey>,
    ) -> Result<(Survey, Vec<Element>), Stop> {
        let (kind, primary) = (attempt.elements, attempt.primary);
        let mut survey = Survey {
            digest: Digest::new(kind),
            size: empty_size(kind),
            elements: 0,
            has_fleeting_fields: false,
            expires: None,
            is_steady: true,
        };
        let link = &mut self.primaries.links[primary];
        let mut pages = Pages::begin(link, attempt.key, attempt.kind).await?;
        let length = link.length(attempt.key, attempt.kind).await?.ok_or(Stop::Changed)?;
        let (mut part, mut bytes) = (Vec::new(), 0);
        while let Some(mut page) = pages.next(&mut self.primaries.links[primary]).await? {
            let ttls = attempt.field_ttls(&mut self.primaries.links[primary], &page).await?;
            for (element, (ttl, is_fleeting)) in page.iter_mut().zip(ttls) {
                let length = element.name.len() + element.value.len();
                check(self.rules.value_limit, Longest::element(length))?;
                if ttl != -1 {
                    element.score = ttl.max(1) as f64;
                }
                survey.has_fleeting_fields |= is_fleeting;
                if !is_fleeting {
                    survey.digest.add(element);
                }
            }
            survey.size = grown(survey.size, kind, &page);
            survey.elements += page.len() as u64;
            // The collection has grown, or a scan has repeated an element.
            if kind != ElementsType::Stream && survey.elements > length {
                survey.is_steady = false;
                break;
            }
            let Some(earlier) = earlier.filter(|_| !page.is_empty()) else { continue };
            if bytes >= PART_BYTES {
                self.write_part(attempt, std::mem::take(&mut part), earlier, true).await?;
                bytes = 0;
            }
            bytes += page.iter().map(element_bytes).sum::<usize>();
            part.extend(page);
        }
        let end = pages.end(&mut self.primaries.links[primary]).await?;
        survey.expires = end.expires;
        survey.is_steady &=
            survey.elements > 0 && (end.was_written != Some(true) || survey.has_fleeting_fields);
        Ok((survey, part))
    }

    /// The version of the key in Larder, and whether it is as in the survey; `None` if it is
    /// missing.
    async fn compare(
        &mut self,
        attempt: &mut Attempt<'_>,
        survey: &Survey,
    ) -> Result<Option<(u64, bool)>, Trouble> {
        let mut parts = self.target.parts_of(attempt.key).await?;
        let (mut digest, mut version) = (Digest::new(attempt.elements), None);
        let begun = Instant::now();
        // The TTLs of all parts count from the beginning of the scan.
        let left = |ttl: Duration| ttl.saturating_sub(begun.elapsed());
        while let Some(KeyPart { entry, .. }) = self.target.next_part(&mut parts).await? {
            let ttl = survey.expires.map(|at| at.saturating_duration_since(begun));
            let is_first = version.replace(entry.version).is_none();
            let differs = Ok(Some((entry.version, false)));
            let elements = match fields_as_elements(entry.value) {
                _ if is_first && !is_same_ttl(ttl, entry.ttl) => return differs,
                AnyValue::Elements(kind, elements) if kind == attempt.elements => elements,
                _ => return differs,
            };
            let link = &mut self.primaries.links[attempt.primary];
            for (element, (ttl, is_fleeting)) in
                elements.iter().zip(attempt.field_ttls(link, &elements).await?)
            {
                let own = (attempt.elements == ElementsType::Hash && element.score > 0.0)
                    .then(|| left(Duration::from_millis(element.score as u64)));
                let theirs = (ttl != -1).then(|| Duration::from_millis(ttl.max(0).unsigned_abs()));
                if !is_same_ttl(theirs, own) {
                    return differs;
                }
                if !is_fleeting {
                    digest.add(element);
                }
            }
        }
        Ok(version.map(|version| (version, digest == survey.digest)))
    }
}

fn check(limit: ValueLimit, longest: Longest) -> Result<(), Unfit> {
    limit.check(longest).map_err(|_| Unfit::Large)
}
