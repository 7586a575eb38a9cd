//! Creates keyspaces on other shards, requests moves, and finishes upgrades. The caller has checked
//! the permissions.

use tokio::time::Instant;

use super::PlacementDriver;
use crate::{
    error::{Error, Rejection, Result},
    proto::link::{Report, call::Request},
    service::{
        Ctx, FUNCTIONS_KEYSPACE, Repeat, SCRIPTS_KEYSPACE,
        routing::{
            disks::check_disks,
            reports::{REPORT_TIMEOUT, counts, table_of},
        },
    },
    state::{Applied, Command, DEFAULT_KEYSPACE_NAME, Operation, Outcome, ShardStep, ShardTable},
};

/// The keyspaces that stay on shard 0, because every node needs them.
pub(super) const SCRIPT_KEYSPACES: [&str; 2] = [SCRIPTS_KEYSPACE, FUNCTIONS_KEYSPACE];

impl PlacementDriver {
    /// Checks that a shard may get a keyspace: it exists, serves, and is active. Returns its
    /// report.
    pub(super) async fn target(&self, shard: u32, ctx: Ctx) -> Result<Report> {
        let report = self.serving_report(shard, ctx).await?;
        match self.router.with_table(ShardTable::active_shards).flatten() {
            Some(active) if shard >= active => Err(Error::Invalid(format!(
                "shard {shard} takes no data, because it is not among the {active} active shards; \
                 choose a lower number, or raise the setting `active_shards` on shard 0"
            ))),
            _ => Ok(report),
        }
    }

    /// The report of a shard, if that exists and serves.
    pub(super) async fn serving_report(&self, shard: u32, ctx: Ctx) -> Result<Report> {
        if shard != self.router.number && !self.router.others().contains(&shard) {
            let highest = self.router.others().into_iter().fold(self.router.number, u32::max);
            return Err(Error::Invalid(format!(
                "there is no shard {shard}; the highest number is {highest}, and `larder shards` \
                 shows all; docs/shards.md says how to add one"
            )));
        }
        // This shard's own problem matters only if it has kept the shard from getting a table.
        let own = self.router.problem().filter(|_| self.router.with_table(|_| ()).is_none());
        let report = self.router.fresh_report(shard, ctx).await?;
        match (own, &report.problem) {
            (Some(why), _) => {
                Err(Error::Unavailable(format!("shard {}: {why}", self.router.number)))
            }
            (None, why) if !why.is_empty() => {
                Err(Error::Unavailable(format!("shard {shard}: {why}")))
            }
            _ => Ok(report),
        }
    }

    /// Creates a keyspace on a shard other than shard 0.
    ///
    /// # Errors
    /// `Invalid` if the shard does not exist, and as for any new keyspace.
    pub async fn create_on(&self, shard: u32, create: Operation, ctx: Ctx) -> Result<Applied> {
        let begun = Instant::now();
        Command::new(create.clone()).validate()?;
        let Operation::CreateKeyspace { name, cap, policy } = create else {
            return Err(Error::Invalid("the operation creates no keyspace".into()));
        };
        check_may_leave(&name)?;
        if let Some(available) = self.target(shard, ctx).await?.available_bytes
            && !(1..=available).contains(&cap)
        {
            return Err(Rejection::CapsTooLarge { available }.into());
        }
        self.router.finish_drop(&name, ctx.remaining(begun)).await?;
        let step = ShardStep::Create { name: name.clone(), cap, policy, shard };
        let applied = self.router.step_on(0, step, ctx.remaining(begun)).await;
        if applied == Err(Rejection::KeyspaceExists.into()) {
            self.router.check_no_database(&name, shard, ctx.remaining(begun)).await?;
        }
        let applied = applied?;
        if let Outcome::KeyspaceCreated { id } = applied.outcome {
            self.router.confirm_change(id, [0, shard].into(), ctx.remaining(begun)).await?;
        }
        // Has all shards learn the new keyspace. If that fails, they learn it at its first use.
        let _ = tokio::join!(
            self.router.spread(0),
            self.router.learn_from(0, Ctx::within(REPORT_TIMEOUT))
        );
        Ok(applied)
    }

    /// Requests the move of a keyspace to `target`, or cancels its move if that is `None`. Returns
    /// once the source shard has committed the request. A spread keyspace is gathered on `target`.
    ///
    /// # Errors
    /// `Invalid` if it cannot move there, and `Unavailable` if a shard does not serve.
    pub async fn request_move(
        &self,
        id: u32,
        name: &str,
        target: Option<u32>,
        ctx: Ctx,
    ) -> Result<()> {
        let begun = Instant::now();
        let mut source = self.router.first_owner(id);
        // A keyspace has moved at most once for each shard since this node's table was current.
        for _ in 0..=self.router.numbers().len() {
            let report = self.router.fresh_report(source, ctx.remaining(begun)).await?;
            let table = table_of(&report)?;
            if table.as_ref().is_some_and(|table| table.is_spread(id)) {
                return self.gather(id, name, target, ctx.remaining(begun)).await;
            }
            if table.as_ref().is_some_and(|table| table.is_dividing(id)) {
                return Err(Error::Invalid(format!(
                    "the keyspace {name} is being divided into partitions; wait until `larder \
                     shards` shows them, and try again"
                )));
            }
            let placement = table.as_ref().and_then(|table| table.placement(id));
            if let Some(elsewhere) = placement.filter(|one| one.shard != source) {
                source = elsewhere.shard;
                continue;
            }
            let moving = placement.and_then(|one| one.target());
            match (target, moving) {
                (None, None) => return Ok(()),
                (Some(target), None) if target == source => return Ok(()),
                (Some(target), Some(moving)) if target == moving => return Ok(()),
                (Some(_), Some(moving)) => {
                    return Err(Error::Invalid(format!(
                        "the keyspace {name} is on its way to shard {moving}; wait for that, or \
                         cancel the move with `larder keyspace move {name} --cancel`"
                    )));
                }
                (Some(target), None) => {
                    let room =
                        self.target(target, ctx.remaining(begun)).await.map_err(not_begun)?;
                    check_may_leave(name)?;
                    let (cap, bytes) =
                        counts(&report, id).map_or((0, 0), |one| (one.cap, one.bytes));
                    check_room(name, cap, bytes, target, &room, id)?;
                    let bytes = counts(&report, id).map_or(0, |counts| counts.bytes);
                    check_disks(target, &room, id, bytes).map_err(Error::Invalid)?;
                }
                (None, Some(_)) => {}
            }
            let step = ShardStep::Want { keyspace: id, target };
            match self.router.step_on(source, step, ctx.remaining(begun)).await {
                Err(Error::Rejected(Rejection::Elsewhere { shard })) => source = shard,
                done => return done.map(drop),
            }
        }
        Err(Rejection::OutOfStep.into())
    }

    /// Has the other shards finish their upgrades.
    ///
    /// # Errors
    /// That of the first shard that cannot.
    pub async fn finish_other_upgrades(&self, ctx: Ctx) -> Result<()> {
        let admitted = |shard: &u32| {
            self.router.with_table(|table| table.cluster_of(*shard)).flatten().is_some()
        };
        // Shard 0 admits nobody before its upgrade is finished. A new shard needs no upgrade.
        for shard in self.router.others().into_iter().filter(|shard| *shard == 0 || admitted(shard))
        {
            match self.router.call(shard, &Request::FinishUpgrade(true), Repeat::Safe, ctx).await {
                Err(Error::Invalid(why)) => {
                    return Err(Error::Invalid(format!("shard {shard}: {why}")));
                }
                done => drop(done?),
            }
        }
        Ok(())
    }
}

/// Adds to an `Unavailable` error that the move has not begun.
fn not_begun(error: Error) -> Error {
    match error {
        Error::Unavailable(why) => Error::Unavailable(format!("the move has not begun: {why}")),
        other => other,
    }
}

/// Refuses the keyspaces that must stay on shard 0.
fn check_may_leave(name: &str) -> Result<()> {
    if name != DEFAULT_KEYSPACE_NAME && !SCRIPT_KEYSPACES.contains(&name) {
        return Ok(());
    }
    Err(Error::Invalid(format!(
        "the keyspace {name} always is on shard 0; give the data a keyspace of their own, and move \
         that"
    )))
}

/// Checks that the shard with the report `of` has memory for a keyspace with this max memory
/// (`cap`) and size.
fn check_room(name: &str, cap: u64, bytes: u64, shard: u32, of: &Report, id: u32) -> Result<()> {
    // If the shard still has a copy from an earlier move, the memory is already reserved.
    let Some(available) = of.available_bytes.filter(|_| counts(of, id).is_none()) else {
        return Ok(());
    };
    Err(Error::Invalid(match cap {
        0 => format!(
            "shard {shard} has a max memory, so the keyspace {name} needs one, too; it has {bytes} \
             bytes, and {available} are available there; set one with `larder keyspace set {name} \
             --max-memory SIZE`"
        ),
        _ if cap > available => format!(
            "shard {shard} has too little free memory for the keyspace {name}: its max memory is \
             {cap} bytes, and {available} are available there; lower the max memory of a keyspace, \
             or give the shard more memory"
        ),
        _ => return Ok(()),
    }))
}
