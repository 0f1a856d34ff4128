//! The examples of the last release compile and run. They stand for users' programs, so change one
//! only with a step in the changelog.

mod examples;
