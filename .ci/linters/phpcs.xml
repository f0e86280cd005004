<?xml version="1.0"?>
<!-- Rules that find mistakes. Layout is not checked. -->
<ruleset name="Holdfast">
  <rule ref="Generic.CodeAnalysis">
    <!-- A method that overrides another must take its parameters. -->
    <exclude name="Generic.CodeAnalysis.UnusedFunctionParameter.FoundInExtendedClassBeforeLastUsed"/>
    <exclude name="Generic.CodeAnalysis.UnusedFunctionParameter.FoundInExtendedClassAfterLastUsed"/>
  </rule>
  <rule ref="Generic.Classes.DuplicateClassName"/>
  <rule ref="Generic.PHP.DeprecatedFunctions"/>
  <rule ref="Generic.PHP.NoSilencedErrors"/>
  <rule ref="Generic.PHP.Syntax"/>
  <rule ref="Squiz.PHP.NonExecutableCode"/>
  <rule ref="Squiz.Scope.StaticThisUsage"/>
</ruleset>
