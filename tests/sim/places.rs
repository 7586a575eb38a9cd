//! The judge of searches for places. A search reads in pages, and must still see one state.

use rand::random;

use super::judges::Step;
use crate::shards::resp::{Redis, Reply};

const PLACES: usize = 6;
const SEARCH: &str = "GEOSEARCH places FROMLONLAT 13 52 BYRADIUS 1 km";

/// Replaces all places at once. Their names end with the same new mark.
async fn replace(writer: &mut Redis) -> Option<()> {
    let mark = random::<u32>();
    let places: Vec<_> = (0..PLACES).map(|place| format!("13 52 {place}@{mark}")).collect();
    let write = format!("MULTI\nDEL places\nGEOADD places {}\nEXEC", places.join(" "));
    writer.try_ask(&write).await?.ends_with(&format!(" {PLACES}]")).then_some(())
}

fn is_one_state(found: &[Reply]) -> bool {
    let mut names: Vec<_> = found.iter().map(Reply::to_string).collect();
    names.sort();
    let mark = names.first().and_then(|name| name.strip_prefix("0@")).unwrap_or_default();
    names == (0..PLACES).map(|place| format!("{place}@{mark}")).collect::<Vec<_>>()
}

pub async fn judge(writing: &str, reading: &str) -> Step {
    let mut writer = Redis::try_at(writing, "1").await?;
    let mut reader = Redis::try_at(reading, "1").await?;
    replace(&mut writer).await?;
    let search_meanwhile = async {
        for _ in 0..3 {
            let Reply::List(found) = reader.try_all(SEARCH).await?.pop()? else { return None };
            if !is_one_state(&found) {
                return Some(Err(format!("{SEARCH} got {found:?}")));
            }
        }
        Some(Ok(()))
    };
    tokio::join!(replace(&mut writer), search_meanwhile).1
}
