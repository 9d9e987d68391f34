// Applies a cooldown with client-go as two managers, and prints the result of each step. The tests of lease-apiserver run it.
package main

import (
	"context"
	"fmt"
	"os"

	"k8s.io/apimachinery/pkg/api/errors"
	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"k8s.io/client-go/dynamic"
	"k8s.io/client-go/tools/clientcmd"
)

var cooldowns = schema.GroupVersionResource{Group: "leases.crawl.example.com", Version: "v1alpha1", Resource: "proxycooldowns"}

func run(namespace string) error {
	config, err := clientcmd.BuildConfigFromFlags("", os.Getenv("KUBECONFIG"))
	if err != nil {
		return err
	}
	client, err := dynamic.NewForConfig(config)
	if err != nil {
		return err
	}
	// Manager "one" creates the cooldown and changes its end. Manager "two" gets a conflict when it
	// changes the same field, and succeeds with force.
	for _, step := range []struct {
		manager, year string
		force         bool
	}{{"one", "2100", false}, {"one", "2101", false}, {"two", "2102", false}, {"two", "2102", true}} {
		manifest := &unstructured.Unstructured{Object: map[string]any{
			"apiVersion": cooldowns.GroupVersion().String(),
			"kind":       "ProxyCooldown",
			"metadata":   map[string]any{"name": "from-go", "creationTimestamp": nil},
			"spec":       map[string]any{"exitIP": "203.0.113.7", "until": step.year + "-01-01T00:00:00Z"},
			"status":     map[string]any{},
		}}
		options := metav1.ApplyOptions{FieldManager: step.manager, Force: step.force}
		applied, err := client.Resource(cooldowns).Namespace(namespace).Apply(context.Background(), "from-go", manifest, options)
		if cause, found := errors.StatusCause(err, metav1.CauseTypeFieldManagerConflict); found && errors.IsConflict(err) {
			fmt.Println(cause.Message, cause.Field)
			continue
		} else if err != nil {
			return err
		}
		until, _, err := unstructured.NestedString(applied.Object, "spec", "until")
		if err != nil {
			return err
		}
		fmt.Println(until, len(applied.GetManagedFields()))
	}
	return nil
}

func main() {
	if err := run(os.Args[1]); err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
