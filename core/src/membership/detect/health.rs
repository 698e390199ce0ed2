//! Local health (Lifeguard §IV.A): a node that may be slow itself waits longer for everything.

use core::time::Duration;

use crate::membership::context::Context;

/// A duration multiplied by the local health score plus one.
pub(crate) fn scaled(cx: &Context, d: Duration) -> Duration {
    d * (cx.stats.awareness + 1)
}

/// Worsens the local health score, because something suggests that this node is slow.
pub(crate) fn worse(cx: &mut Context) {
    cx.stats.awareness = (cx.stats.awareness + 1).min(cx.config.tuning.awareness_max);
}

/// Improves the local health score, because a regular probe was answered.
pub(crate) const fn better(cx: &mut Context) {
    cx.stats.awareness = cx.stats.awareness.saturating_sub(1);
}
