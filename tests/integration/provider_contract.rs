//! Tests that all providers keep the contract of the trait `Provider`. Real providers run against
//! fake clouds.
//!
//! The tests are generic functions in `suite`. Each provider has a *fixture*, which starts its cloud
//! and injects faults. The macros below create one test for each pair of function and fixture.

mod digitalocean;
mod ec2;
pub(crate) mod ec2_moto;
mod gcp;
mod hetzner;
mod mock;
mod prism;
pub(crate) mod suite;

/// Creates one test for each function of the suite.
macro_rules! contract {
    ($module:ident, $fixture:path: $($test:ident),+ $(,)?) => {
        mod $module {
            $(
                #[tokio::test]
                async fn $test() {
                    use crate::provider_contract::suite::Fixture;
                    let fixture = <$fixture>::start().await;
                    crate::provider_contract::suite::$test(&fixture).await;
                    fixture.finish().await;
                }
            )+
        }
    };
}

/// Creates the tests that every provider must pass.
macro_rules! contracts {
    ($($module:ident, $fixture:path);+ $(;)?) => {
        $(
            contract! {
                $module, $fixture:
                a_new_instance_has_all_requested_properties,
                a_repeated_create_returns_the_same_instance,
                a_repeat_after_a_lost_reply_creates_no_second_instance,
                a_repeat_after_a_timeout_creates_no_second_instance,
                a_foreign_instance_with_the_same_name_is_never_adopted,
                deleting_an_instance_twice_succeeds,
                a_replacement_has_another_id,
                a_list_has_all_zones_and_matches_all_tags,
                a_quota_error_in_the_operation_is_reported_and_the_next_create_succeeds,
                a_capacity_error_in_the_operation_is_reported,
                a_quota_error_of_a_create_names_the_zone,
                successful_and_unknown_operations_have_no_error,
                every_error_has_its_class_and_source,
                retry_after_is_respected,
                a_stopped_instance_is_reported_until_it_is_deleted,
                a_check_reports_whether_the_account_works,
                an_id_of_another_cloud_is_refused,
            }
        )+
    };
}

contracts! {
    contract_mock, crate::provider_contract::mock::MockFixture;
    contract_gcp, crate::provider_contract::gcp::GcpFixture;
    contract_digitalocean, crate::provider_contract::digitalocean::DigitalOceanFixture;
    contract_hetzner, crate::provider_contract::hetzner::HetznerFixture;
    contract_ec2, crate::provider_contract::ec2::Ec2Fixture;
}

/// Creates the tests that need a fake cloud, because they run its scripts.
macro_rules! fake_contracts {
    ($($module:ident, $fixture:path);+ $(;)?) => {
        $(
            contract! {
                $module, $fixture:
                two_instances_with_the_same_address_are_different,
                a_404_page_does_not_mean_that_an_instance_is_deleted,
                the_instance_of_a_lost_reply_is_found_although_reads_lag,
                a_create_that_may_have_succeeded_is_transient,
                a_list_is_read_to_its_last_page,
                an_instance_survives_a_restart_of_the_operator,
                an_instance_can_be_a_real_proxy,
                an_instance_runs_before_it_listens_and_stays_after_its_delete,
            }
        )+
    };
}

fake_contracts! {
    contract_fake_gce, crate::provider_contract::gcp::GcpFixture;
    contract_fake_digitalocean, crate::provider_contract::digitalocean::DigitalOceanFixture;
    contract_fake_hetzner, crate::provider_contract::hetzner::HetznerFixture;
    contract_fake_ec2, crate::provider_contract::ec2::Ec2Fixture;
}

/// Creates the tests for clouds that recognise a repeated create, whose fixtures have `IDEMPOTENT_CREATE`.
macro_rules! idempotent_contracts {
    ($($module:ident, $fixture:path);+ $(;)?) => {
        $(
            contract! {
                $module, $fixture:
                a_request_that_arrives_late_creates_no_second_instance,
                concurrent_creates_create_one_instance,
            }
        )+
    };
}

idempotent_contracts! {
    contract_idempotent_gce, crate::provider_contract::gcp::GcpFixture;
    contract_idempotent_hetzner, crate::provider_contract::hetzner::HetznerFixture;
    contract_idempotent_ec2, crate::provider_contract::ec2::Ec2Fixture;
}
