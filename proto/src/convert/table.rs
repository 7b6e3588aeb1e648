//! Macros for tables of fields and variants. Names on the wire follow `=`; equal names are written once.

/// `value!(Ours, … => Theirs; to_wire, from_wire)` implements `Field` with two functions.
macro_rules! value {
    ($($ours:ty),+ => $wire:ty; $to_wire:expr, $from_wire:expr) => {
        $(impl Field<$wire> for $ours {
            fn into_wire(self) -> $wire {
                let convert: fn(Self) -> $wire = $to_wire;
                convert(self)
            }

            fn from_wire(wire: $wire, field: &'static str) -> Result<Self, WireError> {
                let convert: fn($wire, &'static str) -> Result<Self, WireError> = $from_wire;
                convert(wire, field)
            }
        })+
    };
}

/// `message!(Ours = Theirs { field, …; ours = theirs, … | ours = (theirs, theirs) .. unsent } check)`. The third form is for a value
/// that is sent as two fields, and an `unsent` field arrives as its default. `check` is optional, and refuses impossible values.
macro_rules! message {
    ($ours:ident = $wire:ident {
        $($field:ident),* $(,)?
        $(; $($own:ident = $their:ident),*)?
        $(| $pair:ident = ($first:ident, $second:ident))?
        $(.. $unsent:ident)?
    } $($check:ident)?) => {
        wrapper!($ours = $wire;
            |ours| {
                $(let ($first, $second) = Field::into_wire(ours.$pair);)?
                Self {
                    $($first, $second,)?
                    $($field: Field::into_wire(ours.$field),)*
                    $($($their: Field::into_wire(ours.$own),)*)?
                }
            },
            |wire| {
                $($check(&wire)?;)?
                Ok(Self {
                    $($($own: Field::from_wire(wire.$their, name!($wire.$their))?,)*)?
                    $($field: Field::from_wire(wire.$field, name!($wire.$field))?,)*
                    $($pair: Field::from_wire((wire.$first, wire.$second), name!($wire.$first))?,)?
                    $($unsent: Default::default(),)?
                })
            }
        );
    };
}

/// `enumeration!(Ours = Theirs { Variant, …; Ours = Theirs, … })`. With `else Variant` at the end, that variant stands
/// for an absent or unknown value, which is otherwise an error.
macro_rules! enumeration {
    ($ours:ident = $wire:ident { $($name:ident),* $(,)? } else $unknown:ident) => {
        value!($ours => i32;
            |ours| match ours {
                $(Self::$name => wire::$wire::$name.into(),)*
                Self::$unknown => wire::$wire::Unspecified.into(),
            },
            |number, _| match wire::$wire::try_from(number) {
                $(Ok(wire::$wire::$name) => Ok(Self::$name),)*
                _ => Ok(Self::$unknown),
            }
        );
    };
    ($ours:ident = $wire:ident { $($name:ident),* $(,)? $(; $($own:ident = $their:ident),* $(,)?)? }) => {
        value!($ours => i32;
            |ours| match ours {
                $(Self::$name => wire::$wire::$name.into(),)*
                $($(Self::$own => wire::$wire::$their.into(),)*)?
            },
            |number, field| match wire::$wire::try_from(number) {
                $(Ok(wire::$wire::$name) => Ok(Self::$name),)*
                $($(Ok(wire::$wire::$their) => Ok(Self::$own),)*)?
                _ => Err($crate::invalid(field, "a value that this version does not know")),
            }
        );
    };
}

/// `one_of!(Ours = module::Theirs { Variant { field, … } = Theirs: Message, Variant(value) = Theirs, … })`.
/// `Variant[field] = Theirs` is for a variant whose only field is the value itself.
macro_rules! one_of {
    ($ours:ident = $module:ident::$wire:ident {
        $($name:ident $({ $($field:ident),* })? $(($value:ident))? $([$only:ident])? = $their:ident $(: $message:ident)?),*
        $(,)?
    }) => {
        value!($ours => Option<wire::$module::$wire>;
            |ours| Some(match ours {
                $(Self::$name $({ $($field),* })? $(($value))? $({ $only })? => wire::$module::$wire::$their(
                    $(wire::$message { $($field: Field::into_wire($field)),* })?
                    $(Field::into_wire($value))?
                    $(Field::into_wire($only))?
                ),)*
            }),
            |sent, field| Ok(match $crate::required(sent, field)? {
                $(wire::$module::$wire::$their(
                    $(wire::$message { $($field),* })? $($value)? $($only)?
                ) => Self::$name
                    $({ $($field: Field::from_wire($field, name!($message.$field))?),* })?
                    $((Field::from_wire($value, field)?))?
                    $({ $only: Field::from_wire($only, field)? })?,)*
            })
        );
    };
}

/// `wrapper!(Ours = Theirs; |ours| …, |theirs| …)` converts a message, alone and as the value of a field.
/// `wrapper!(Ours = Theirs.field)` is for a message that has only this field.
macro_rules! wrapper {
    ($ours:ident = $wire:ident.$field:ident) => {
        wrapper!($ours = $wire;
            |ours| Self { $field: Field::into_wire(ours) },
            |wire| Field::from_wire(wire.$field, name!($wire.$field))
        );
    };
    ($ours:ident = $wire:ident; |$own:ident| $to_wire:expr, |$their:ident| $from_wire:expr) => {
        impl From<$ours> for wire::$wire {
            fn from($own: $ours) -> Self {
                $to_wire
            }
        }

        impl TryFrom<wire::$wire> for $ours {
            type Error = WireError;

            fn try_from($their: wire::$wire) -> Result<Self, WireError> {
                $from_wire
            }
        }

        value!($ours => wire::$wire; Into::into, |wire, _| wire.try_into());
        value!($ours => Option<wire::$wire>;
            |ours| Some(ours.into()),
            |wire, field| $crate::required(wire, field)?.try_into()
        );
    };
}

/// The name of a field in errors.
macro_rules! name {
    ($message:ident.$field:ident) => {
        concat!(stringify!($message), ".", stringify!($field))
    };
}

pub(super) use {enumeration, message, name, one_of, value, wrapper};
