//! Programs that were written against release 0.1.0 compile and run. What they use may not be taken
//! away; names are added beside them. Do not adapt a program here to a change of the client: it
//! stands for those that nobody can adapt.

mod examples;
