//! Updates and their effects, in terms that all types of objects share. Pure.

use bytes::Bytes;
use milonga_wire::Position;

use crate::Object;

/// Changed keys that are listed for one update. One more effect counts the others.
pub const EFFECTS_MAX: usize = 10_000;

/// An object whose updates can be shown.
pub trait Inspect: Object {
    /// True if a thousand copies of such objects fit into memory.
    const IS_SMALL: bool = false;

    /// The changes that an update asks for.
    fn describe(update: Self::Update) -> Vec<Effect>;

    /// Applies an update exactly as [`Object::apply`] does, and reports what it did.
    fn observe(&mut self, position: Position, update: Self::Update) -> Observation;
}

/// The thing that an effect is about. It decides which grant is needed to see the effect.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum Subject {
    /// The object as a whole.
    #[default]
    Whole,
    /// A key.
    Key(Bytes),
    /// The keys from the first on, and below the second, if there is one.
    Keys(Bytes, Option<Bytes>),
    /// The lease with this id.
    Lease(String),
    /// A topic.
    Topic(String),
    /// The settings of a topic.
    TopicSettings(String),
    /// A group.
    Group(String),
    /// A group, and a topic in which it has an offset.
    GroupOffset(String, String),
    /// A transactional producer.
    TransactionalId(String),
    /// The object with this name.
    Object(String),
}

/// One change, requested or made.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Effect {
    /// A verb, such as `put`.
    pub action: &'static str,
    /// The thing that changes.
    pub subject: Subject,
    /// Its new value.
    pub value: Option<Bytes>,
    /// Its value before, if that is known.
    pub previous: Option<Bytes>,
    /// Further facts. They must need no other grant than the subject.
    pub detail: Option<String>,
    /// True if it changes nothing that applications see.
    pub is_housekeeping: bool,
    /// True if it only shows that a process is alive, or that time has passed.
    pub is_heartbeat: bool,
}

impl Effect {
    /// An effect without values.
    pub fn new(action: &'static str, subject: Subject) -> Self {
        Self {
            action,
            subject,
            ..Self::default()
        }
    }

    /// An effect on the object as a whole.
    pub fn whole(action: &'static str) -> Self {
        Self::new(action, Subject::Whole)
    }

    /// A put, or without a value a deletion.
    pub fn write(key: Bytes, value: Option<Bytes>) -> Self {
        let action = if value.is_some() { "put" } else { "delete" };
        Self {
            value,
            ..Self::new(action, Subject::Key(key))
        }
    }

    /// The effect that stands for the keys beyond [`EFFECTS_MAX`], if `count` is higher.
    pub fn rest_of(count: usize) -> Option<Self> {
        (count > EFFECTS_MAX).then(|| {
            Self::whole("change").with_detail(format!("{} more keys", count - EFFECTS_MAX))
        })
    }

    /// Sets the value.
    pub fn with_value(mut self, value: impl Into<Bytes>) -> Self {
        self.value = Some(value.into());
        self
    }

    /// Adds to the detail.
    pub fn with_detail(mut self, more: impl std::fmt::Display) -> Self {
        self.detail = Some(match self.detail {
            Some(detail) => format!("{detail}, {more}"),
            None => more.to_string(),
        });
        self
    }

    /// Marks it as housekeeping.
    pub fn housekeeping(mut self) -> Self {
        self.is_housekeeping = true;
        self
    }

    /// Marks it as a heartbeat, which is housekeeping that no restore needs.
    pub fn heartbeat(mut self) -> Self {
        self.is_heartbeat = true;
        self.housekeeping()
    }

    /// An estimate of its memory.
    pub(super) fn bytes(&self) -> usize {
        let key = if let Subject::Key(key) = &self.subject {
            key.len()
        } else {
            0
        };
        let values = self.value.iter().chain(&self.previous).map(Bytes::len);
        size_of::<Self>()
            + key
            + values.sum::<usize>()
            + self.detail.as_ref().map_or(0, String::len)
    }
}

/// The way in which an object took an update.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub enum Verdict {
    /// It took place.
    #[default]
    Applied,
    /// It changed nothing, for this reason, which names no stored data.
    Rejected(String),
    /// It repeats an earlier one.
    Duplicate,
}

/// The result of one update.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Observation {
    /// Its verdict.
    pub verdict: Verdict,
    /// The revision that it made, or the offset that it got.
    pub number: Option<u64>,
    /// The changes that it made, if [`Inspect::describe`] cannot tell them.
    pub effects: Option<Vec<Effect>>,
}

impl Observation {
    /// An update that made these changes.
    pub fn of(effects: Vec<Effect>) -> Self {
        Self {
            effects: Some(effects),
            ..Self::default()
        }
    }

    /// An update that changed nothing.
    pub fn rejected(reason: impl ToString) -> Self {
        Self {
            verdict: Verdict::Rejected(reason.to_string()),
            ..Self::default()
        }
    }

    /// An update that did what it asked for, or else nothing.
    pub fn applied_if(is_applied: bool, reason: &str) -> Self {
        if is_applied {
            Self::default()
        } else {
            Self::rejected(reason)
        }
    }
}
